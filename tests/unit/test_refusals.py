"""Test how two state machines are found to have returned different results for the same entry."""

import pytest

from raft.engine.fsm.divergence import Refusals, disputed


@pytest.mark.parametrize(
    ("one", "other", "found"),
    [
        (Refusals(0, 9, 5), Refusals(0, 9, 0), 5),
        (Refusals(0, 9, 5), Refusals(0, 9, 3), 5),
        (Refusals(0, 9, 5), Refusals(0, 9, 5), 0),
        (Refusals(0, 9, 0), Refusals(0, 9, 0), 0),
        (Refusals(0, 9, 5), Refusals(0, 4, 0), 0),  # the other has not come so far
        (Refusals(0, 9, 5), Refusals(5, 9, 0), 0),  # it had that from a snapshot
    ],
)
def test_only_what_both_have_applied_is_compared(one, other, found):
    assert disputed(one.pack(), other.pack()) == disputed(other.pack(), one.pack()) == found


@pytest.mark.parametrize("digest", [b"", bytes(16)])
def test_what_is_of_another_kind_says_nothing(digest):
    """Older versions tell nothing, and state machines with a `digest` tell that."""
    assert disputed(Refusals(0, 9, 5).pack(), (9, digest)) == 0
