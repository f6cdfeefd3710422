"""Test a deadline without a node: move the clock, and close the lots yourself."""

from datetime import UTC, datetime

from freezegun import freeze_time

from examples.auctions import Auctions


def test_a_lot_closes_at_its_end() -> None:
    """In a direct call, `self.now` is the local clock, which freezegun can set."""
    auctions = Auctions(ends={"vase": datetime(2030, 1, 1, tzinfo=UTC)})
    with freeze_time("2030-01-01"):
        auctions.close()
    assert auctions.closed == ["vase"]
