"""Test the checks of `make faults NAME=guest`, without a guest."""

import json

import pytest

from tests.platforms.guest import run
from tests.platforms.guest.ledger import Ledger, check_state

pytestmark = pytest.mark.full

SALE = {"number": 0, "order": "a", "price": 1}


@pytest.mark.parametrize("stored", [[], [SALE | {"price": 2}], [SALE, SALE | {"number": 1}]])
def test_a_lost_changed_or_repeated_write_fails_the_check(stored):
    with pytest.raises(AssertionError, match="n2 has"):
        check_state("n2", stored, [SALE])


def test_a_node_may_have_a_write_that_was_never_acknowledged():
    check_state("n2", [SALE, {"number": 1, "order": "b", "price": 1}], [SALE])


def test_the_ledger_skips_a_line_that_a_power_cut_has_interrupted(tmp_path):
    line = json.dumps(SALE)
    (tmp_path / "ledger").write_text(f'{line[:9]}\n{line}\n{{"error": "timeout"}}\n')

    ledger = Ledger(tmp_path / "ledger")

    assert (ledger.sales(), ledger.errors()) == ([SALE], ["timeout"])


@pytest.mark.parametrize(("user", "advice"), [(1000, "needs root"), (0, "install .*mmdebstrap")])
def test_a_run_says_what_it_lacks(user, advice, monkeypatch):
    monkeypatch.setattr(run.platform, "system", lambda: "Linux")
    monkeypatch.setattr(run.platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(run.os, "geteuid", lambda: user)
    monkeypatch.setenv("PATH", "")

    with pytest.raises(SystemExit, match=advice):
        run.check_requirements()


@pytest.mark.parametrize(
    ("errors", "remaining"),
    [
        ([], 0),
        (["OutcomeUnknownError()"], 0),
        (["OutcomeUnknownError()", "OutcomeUnknownError()"], 1),
        (["NotLeaderError()"], 1),
    ],
)
def test_a_kill_excuses_only_the_write_in_flight(tmp_path, errors, remaining):
    (tmp_path / "ledger").write_text("".join(f'{{"error": "{each}"}}\n' for each in errors))
    ledger = Ledger(tmp_path / "ledger")

    ledger.excuse_write_in_flight()

    assert len(ledger.errors()) == remaining
