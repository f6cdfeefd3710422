"""Finds the servers that a majority contradicts, from the answers to one check of results.

Such a server stops applying commands, so the evidence must rule out the ways in which correct
programs differ. A result may be a duration or a host's name, and the snapshots of equal states may
have other bytes. So a majority of all voters must agree on both, and the server differ in both.

An outvoted server answers no later check. So the servers that are left always include a majority.
"""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from raft.engine.determinism.marks import RAISED, differ, mark_of
from raft.engine.determinism.result_checks import ResultReport
from raft.engine.determinism.state_hash import (
    BUSY,
    PENDING,
    are_comparable,
    is_of_digest,
    without_order,
)
from raft.types import Configuration, ServerID


class _Evidence(NamedTuple):
    state: int
    mark: int


def find_outvoted(
    answers: Mapping[ServerID, ResultReport],
    marks: Mapping[ServerID, int],
    members: Configuration,
    *,
    is_same_code: bool,
) -> list[ServerID]:
    """Return the outvoted servers. `marks` are those of one entry whose results have differed."""
    states = {i: each.state for i, each in answers.items() if each.state not in (PENDING, BUSY)}
    # With the same code, equal states never have different digests.
    if is_same_code and all(map(is_of_digest, states.values())):
        marks = {i: mark_of(state) for i, state in states.items()}
    votes = {i: _Evidence(without_order(states[i]), marks[i]) for i in states if marks.get(i)}
    tally = Counter(vote for i, vote in votes.items() if members.has_vote(i))
    for majority, size in tally.most_common(1):
        if size >= members.quorum():
            agreed = {states[i] for i in votes if votes[i] == majority}
            return sorted(
                i
                for i, vote in votes.items()
                if _contradicts(majority, vote)
                and not (states[i] in agreed and are_comparable(states[i], majority.state))
            )
    return []


def find_minority(states: Mapping[ServerID, int], members: Configuration) -> list[ServerID]:
    """Return the voters whose state has another hash than that of a majority.

    This evidence is too weak to outvote them, because equal states may have different hashes. They
    only take the majority's snapshot, which does no harm in that case.
    """
    for majority, size in Counter(map(without_order, states.values())).most_common(1):
        if size >= members.quorum():
            return sorted(
                i
                for i, state in states.items()
                if are_comparable(state, majority) and without_order(state) != majority
            )
    return []


def _contradicts(one: _Evidence, other: _Evidence) -> bool:
    if are_comparable(one.state, other.state) and one.state != other.state:
        return differ(one.mark, other.mark)
    # The states are too large to hash, or differ at most in order. That leaves only a sign which no
    # clock or host name can cause.
    return (one.mark == RAISED) != (other.mark == RAISED)
