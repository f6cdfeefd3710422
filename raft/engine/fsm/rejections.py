"""Which commands a state machine refuses, by an exception: old and new versions differ in that.

They do while a new version is deployed host by host, and their states differ from then on. Each
server says in its messages what it knows of its own state machine, so a leader notices. State
machines with a `digest` are compared by that instead, and use the same place.
"""

from __future__ import annotations

from typing import NamedTuple

from raft.types import NO_INDEX


class Refusals(NamedTuple):
    """What one state machine has done in this process."""

    began: int = NO_INDEX
    """The first entry that it applied comes right after this one."""
    applied: int = NO_INDEX
    """The last entry that it applied."""
    last: int = NO_INDEX
    """The last entry that it answered by an exception."""

    def pack(self) -> tuple[int, bytes]:
        """Return it in the form of a digest; none has this length."""
        return self.applied, self.began.to_bytes(_FIRST) + self.last.to_bytes(8)


_FIRST = 7  # bytes


def is_digest(said: bytes) -> bool:
    """Tell whether a server has said what its state is, and not what it has refused."""
    return len(said) != _FIRST + 8


def disputed(one: tuple[int, bytes], other: tuple[int, bytes]) -> int:
    """Return an entry that one state machine has refused and the other has not, else `NO_INDEX`."""
    if is_digest(one[1]) or is_digest(other[1]):
        return NO_INDEX
    both = sorted((_unpack(one), _unpack(other)), key=lambda each: each.last)
    answered, refused = both
    is_known = answered.began < refused.last <= answered.applied
    return refused.last if is_known and answered.last != refused.last else NO_INDEX


def _unpack(said: tuple[int, bytes]) -> Refusals:
    began, last = int.from_bytes(said[1][:_FIRST]), int.from_bytes(said[1][_FIRST:])
    return Refusals(began, said[0], last)
