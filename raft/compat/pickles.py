"""Plain data that earlier releases have pickled, as stores of one's own keep it.

A pickle of a dataclass with slots has the values in the order of its fields. Those that came later
have their defaults.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import MISSING, fields
from functools import wraps
from operator import itemgetter
from typing import Any, TypeVar

C = TypeVar("C", bound=type)


def has_grown(cls: C) -> C:
    """Decorate a frozen dataclass with slots that has more fields than in an earlier release."""

    def fill(self: Any, state: Sequence[Any]) -> None:
        for number, each in enumerate(fields(self)):
            made = each.default_factory() if each.default_factory is not MISSING else each.default
            value = state[number] if number < len(state) else made
            object.__setattr__(self, each.name, value)

    setattr(cls, "__setstate__", fill)  # noqa: B010 - mypy knows of no such method
    return cls


def was_dataclass(cls: C) -> C:
    """Decorate a named tuple that was a frozen dataclass in an earlier release.

    `pickle` makes such an object without any field, and then tells it all of them. A tuple cannot
    change, so an object of that time has them beside, and is pickled as others are from then on.
    """
    names: tuple[str, ...] = getattr(cls, "_fields")  # noqa: B009 - as above

    class Early(cls):  # type: ignore[misc, valid-type]
        _make = cls._make  # type: ignore[attr-defined]  # what is made of it is as others are

        def __setstate__(self, state: Sequence[Any]) -> None:
            self.values = tuple(state)

        def __iter__(self) -> Iterator[Any]:
            return iter(self.values)

        def __getitem__(self, place: Any) -> Any:
            return self.values[place]

        def __len__(self) -> int:
            return len(names)

        def __eq__(self, other: object) -> bool:
            return self.values == (other.values if isinstance(other, Early) else other)

        def __ne__(self, other: object) -> bool:
            return not self == other

        def __hash__(self) -> int:
            return hash(self.values)

        def __repr__(self) -> str:
            return repr(cls(*self.values))

        def __reduce__(self) -> tuple[Any, ...]:
            return cls, self.values

    for place, name in enumerate(names):
        setattr(Early, name, property(itemgetter(place)))
    make = cls.__new__

    @wraps(make)
    def new(of: type, *values: Any, **named: Any) -> Any:
        return make(of, *values, **named) if values or named else tuple.__new__(Early)

    setattr(cls, "__new__", new)  # noqa: B010 - as above
    return cls
