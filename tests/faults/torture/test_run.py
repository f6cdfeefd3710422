"""Test the components of the torture test that need no cluster."""

from pathlib import Path

import pytest

from raft import Log
from raft.testing.linearizability import Kind, Operation
from tests.faults.torture.clients import History
from tests.faults.torture.member import StampedRegisters
from tests.faults.torture.releases import changed_results, count_switches
from tests.faults.torture.run import check, compare, kinds
from tests.faults.torture.servers import TortureError

STATE = {"a": " 1.1 1.2", "b": " 2.1"}


@pytest.fixture
def history() -> History:
    """Clients have written 1.1 and 1.2, and do not know what became of 2.1 and 2.2."""
    history = History()
    for operation in (
        Operation(1, "a", Kind.WRITE, 0, 1, "1.1"),
        Operation(1, "a", Kind.CAS, 2, 3, "1.2", "1.1", swapped=True),
        Operation(1, "a", Kind.CAS, 4, 5, "1.3", "1.1", swapped=False),
        Operation(1, "a", Kind.READ, 6, 7, "1.2"),
        Operation(2, "b", Kind.WRITE, 0, None, "2.1"),
        Operation(3, "b", Kind.WRITE, 2, None, "2.2"),
    ):
        history.note("acknowledged", operation)
    return history


def test_a_state_that_fits_has_nothing_wrong(history: History) -> None:
    assert compare(history, STATE) == []


@pytest.mark.parametrize(
    ("values", "wrong"),
    [
        (" 1.2", "acknowledged and lost: ['1.1']"),
        (" 1.1 1.2 1.3", "refused and applied: ['1.3']"),
        (" 1.1 1.2 1.1", "applied more than once: ['1.1']"),
    ],
)
def test_a_state_that_does_not_fit_is_told(history: History, values: str, wrong: str) -> None:
    assert compare(history, STATE | {"a": values}) == [wrong]


def test_a_write_that_another_release_has_applied_again_is_found() -> None:
    old, new = StampedRegisters("r0"), StampedRegisters("r1")
    first, second = Log(9, 1, data=b'["a", "1.1"]'), Log(10, 1, data=b'["a", "1.2"]')
    results = {"1.1": old.apply(first), "1.2": new.apply(second)}
    assert changed_results(results, old.values | new.values) == []
    assert count_switches(old.values | new.values) == 1

    new.apply(first)

    assert changed_results(results, new.values) == [
        "write 1.1 was acknowledged as r0@9, and is now r1@9"
    ]


def test_a_round_in_which_nothing_was_acknowledged_does_not_pass(tmp_path: Path) -> None:
    with pytest.raises(TortureError, match="shows nothing"):
        check(History(), tmp_path, needs_porcupine=False)


def test_a_mixed_cluster_has_both_kinds_and_the_seed_tells_of_which_one_more() -> None:
    assert [kinds(3, seed, is_mixed=True) for seed in (4, 5)] == ["gpg", "pgp"]
    assert kinds(5, 5, is_mixed=True) == "pgpgp"
    assert kinds(3, 4, is_mixed=False) == "ppp"
