"""Test a TTL under freezegun. This needs the `conftest.py` of `raft help testing-shared`."""

from datetime import timedelta

from freezegun import freeze_time

from raft.shared import Shared

offers = Shared().dict("offers")


def test_an_offer_ends_after_thirty_days() -> None:
    """All writes are inside the freeze, because moving the clock back restores nothing."""
    with freeze_time("2040-01-01") as clock:
        offers.set("tea", 3, ttl=30 * 86400)
        clock.tick(timedelta(days=29))
        assert offers.get("tea") == 3
        clock.tick(timedelta(days=1))
        assert offers.get("tea") is None
