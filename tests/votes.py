"""Build RequestVote and RequestPreVote requests for tests of voters.

The candidate's last log entry is given as an `EntryID`, which has the term first. The messages have
the index first.
"""

from raft.messages import RequestPreVoteRequest, RequestVoteRequest
from raft.testing.script import header
from raft.types import EntryID

FURTHEST = EntryID(99, 99)  # at least as up to date as any voter's log in the tests


def vote(term, candidate="n2", last=FURTHEST, *, transfer=False, members=0):
    """Build a RequestVote request from a candidate whose last log entry is `last`."""
    return RequestVoteRequest(header(candidate), term, last.index, last.term, transfer, members)


def pre_vote(term, candidate="n2", last=FURTHEST):
    """Build a RequestPreVote request from a candidate whose last log entry is `last`."""
    return RequestPreVoteRequest(header(candidate), term, last.index, last.term)
