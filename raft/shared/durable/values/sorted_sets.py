"""Gives sets that come from the log the same iteration order in every process.

The order of an ordinary set of strings depends on the process's hash seed. A loop with one step per
member would then match its records to the wrong members after a takeover. Sets in results
are therefore sorted. A set that a step has put into an argument keeps its recorded order instead,
because the step may have paired other data with it, and other threads may be reading it.
"""

import operator
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import Any

_SET_TAG = b"\xd9\x01\x02"  # every CBOR-encoded set begins with these bytes


class _OrderedSet(set[Any]):
    """A set whose subclass defines the order of iteration."""

    __slots__ = ()

    def __repr__(self) -> str:
        return f"{{{', '.join(map(repr, self))}}}" if self else "set()"

    def __reduce__(self) -> tuple[Any, ...]:
        # The reader of a pickle, such as a cache's other client, may not have this class.
        return set, (list(self),)

    def pop(self) -> Any:
        if not self:
            raise KeyError("pop from an empty set")
        self.remove(first := next(iter(self)))
        return first


class SortedSet(_OrderedSet):
    """A set that iterates in sorted order, as do the results of its operators and methods."""

    __slots__ = ()

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(super().__iter__(), key=_sort_key))

    def __copy__(self) -> SortedSet:
        return SortedSet(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> SortedSet:
        return SortedSet(deepcopy(member, memo) for member in self)


def _sort_key(member: object) -> tuple[int, Any]:
    """Order members of any type: numbers, then strings, then bytes, then all others by `repr`."""
    for rank, kind in enumerate((int | float, str, bytes)):
        if isinstance(member, kind):
            return rank, member
    return 3, repr(member)


def _returning_sorted_set(name: str) -> Callable[..., Any]:
    def method(self: SortedSet, *others: Any) -> Any:
        result = getattr(set, name)(self, *others)
        return result if result is NotImplemented else SortedSet(result)

    return method


for _name in (
    *("copy", "union", "difference", "intersection", "symmetric_difference"),
    *("__or__", "__and__", "__sub__", "__xor__", "__ror__", "__rand__", "__rsub__", "__rxor__"),
):
    setattr(SortedSet, _name, _returning_sorted_set(_name))


def with_sorted_sets(value: Any, packed: bytes) -> Any:
    """Return `value`, which was decoded from `packed`, with sets that iterate in sorted order."""
    return _replace_sets(value) if _SET_TAG in packed else value


def _replace_sets(value: Any) -> Any:
    kind = type(value)
    if kind is set:
        # Numbers hash alike in every process, so a set of numbers already has a fixed order.
        is_numeric = value and all(isinstance(member, (int, float)) for member in value)
        return value if is_numeric else SortedSet(value)
    if kind is dict:
        return {key: _replace_sets(item) for key, item in value.items()}
    return kind(map(_replace_sets, value)) if kind in (list, tuple) else value


class RecordedSet(_OrderedSet):
    """A set that iterates in a recorded order. Members that are added later come last."""

    _positions: dict[Any, int]

    def __iter__(self) -> Iterator[Any]:
        return _in_recorded_order(self, super().__iter__())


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
    if all(map(operator.is_, rebuilt, members, strict=False)):
        return rebuilt
    ordered = RecordedSet(members) if type(rebuilt) is set else RecordedFrozenSet(members)
    ordered._positions = {member: at for at, member in enumerate(members)}
    return ordered
