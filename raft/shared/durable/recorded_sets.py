"""Gives a set that a replay rebuilds the order that it had in the first execution.

The order of a set depends on its history as well as on its members. The real set is not reordered,
because the step may have paired other data with it, and other threads may be reading it.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from typing import Any


class RecordedSet(set[Any]):
    """A set that iterates in a recorded order. Members that are added later come last."""

    _positions: dict[Any, int]

    def __iter__(self) -> Iterator[Any]:
        return _in_recorded_order(self, super().__iter__())

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def __reduce__(self) -> tuple[Any, ...]:
        return set, (list(self),)  # the reader of a pickle may not have this class

    def pop(self) -> Any:
        if not self:
            raise KeyError("pop from an empty set")
        self.remove(first := next(iter(self)))
        return first


class RecordedFrozenSet(frozenset[Any]):
    """A frozenset that iterates in a recorded order."""

    _positions: dict[Any, int]

    def __iter__(self) -> Iterator[Any]:
        return _in_recorded_order(self, super().__iter__())

    def __repr__(self) -> str:
        return f"frozenset({{{', '.join(map(repr, self))}}})"

    def __reduce__(self) -> tuple[Any, ...]:
        return frozenset, (list(self),)


def _in_recorded_order(owner: object, members: Iterator[Any]) -> Iterator[Any]:
    positions = vars(owner).get("_positions", {})  # user code may call `type(value)(...)`
    return iter(sorted(members, key=lambda member: positions.get(member, len(positions))))


def with_recorded_order(rebuilt: set[Any] | frozenset[Any], members: list[Any]) -> Any:
    """Return `rebuilt` if it iterates like `members`, or else an equal set that does."""
    if all(map(operator.is_, rebuilt, members)):
        return rebuilt
    ordered = RecordedSet(members) if type(rebuilt) is set else RecordedFrozenSet(members)
    ordered._positions = {member: at for at, member in enumerate(members)}
    return ordered
