"""Test how two state machines are found to have returned different results for the same entry."""

import pytest

from raft.engine.fsm.divergence import RejectionReport, find_disputed_index


@pytest.mark.parametrize(
    ("one", "other", "found"),
    [
        (RejectionReport(0, 9, 5), RejectionReport(0, 9, 0), 5),
        (RejectionReport(0, 9, 5), RejectionReport(0, 9, 3), 5),
        (RejectionReport(0, 9, 5), RejectionReport(0, 9, 5), 0),
        (RejectionReport(0, 9, 0), RejectionReport(0, 9, 0), 0),
        (RejectionReport(0, 9, 5), RejectionReport(0, 4, 0), 0),  # the other has not come so far
        (RejectionReport(0, 9, 5), RejectionReport(5, 9, 0), 0),  # it had that from a snapshot
    ],
)
def test_only_what_both_have_applied_is_compared(one, other, found):
    assert (
        find_disputed_index(one.pack(), other.pack())
        == find_disputed_index(other.pack(), one.pack())
        == found
    )


@pytest.mark.parametrize("digest", [b"", bytes(16)])
def test_what_is_of_another_kind_says_nothing(digest):
    """Older versions tell nothing, and state machines with a `digest` tell that."""
    assert find_disputed_index(RejectionReport(0, 9, 5).pack(), (9, digest)) == 0
