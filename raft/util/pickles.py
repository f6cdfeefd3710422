"""Class decorators that keep pickles from earlier releases loadable.

Custom stores may have pickled the library's data classes. A pickled dataclass with slots holds its
values in field order if it is frozen, and otherwise by name. Fields that were added later are
filled with their defaults.
"""

from collections.abc import Iterator, Sequence
from dataclasses import MISSING, fields
from functools import wraps
from operator import attrgetter, itemgetter
from typing import Any


def accepts_older_pickles[C: type](cls: C) -> C:
    """Let a dataclass with slots load older pickles that lack its newest fields.

    Keyword-only fields are pickled last, so a base class can gain one without moving the others.
    """

    def names_of(self: Any) -> list[str]:
        return [field.name for field in sorted(fields(self), key=attrgetter("kw_only"))]

    def get_state(self: Any) -> list[Any]:
        return [getattr(self, name) for name in names_of(self)]

    def set_state(self: Any, state: Sequence[Any]) -> None:
        if self.__dataclass_params__.frozen:
            values = dict(zip(names_of(self), state, strict=False))
        else:  # the `__dict__` of a subclass, and the slots
            values = (state[0] or {}) | state[1]
        for field in fields(self):
            if field.name not in values:
                make = field.default_factory
                values[field.name] = field.default if make is MISSING else make()
        for name, value in values.items():
            object.__setattr__(self, name, value)

    setattr(cls, "__setstate__", set_state)  # noqa: B010 - mypy rejects direct assignment here
    if any(field.kw_only for field in fields(cls)):
        setattr(cls, "__getstate__", get_state)  # noqa: B010 - mypy rejects an assignment
    return cls


def accepts_dataclass_pickles[C: type](cls: C) -> C:
    """Let a named tuple load pickles from a release in which it was a frozen dataclass.

    `pickle` creates such an object without arguments, and then passes the fields to `__setstate__`.
    Tuples are immutable, so the object is an instance of a subclass that keeps the fields in an
    attribute. When it is pickled again, it becomes an ordinary instance of the named tuple.
    """
    names: tuple[str, ...] = getattr(cls, "_fields")  # noqa: B009 - mypy rejects direct access here

    class LegacyInstance(cls):  # type: ignore[misc, valid-type]
        # Make `_replace` return an ordinary instance of the named tuple.
        _make = cls._make  # type: ignore[attr-defined]

        def __setstate__(self, state: Sequence[Any]) -> None:
            self.values = tuple(state)

        def __iter__(self) -> Iterator[Any]:
            return iter(self.values)

        def __getitem__(self, place: Any) -> Any:
            return self.values[place]

        def __len__(self) -> int:
            return len(names)

        def __eq__(self, other: object) -> bool:
            return self.values == (other.values if isinstance(other, LegacyInstance) else other)

        def __ne__(self, other: object) -> bool:
            return not self == other

        def __hash__(self) -> int:
            return hash(self.values)

        def __repr__(self) -> str:
            return repr(cls(*self.values))

        def __reduce__(self) -> tuple[Any, ...]:
            return cls, self.values

    for place, name in enumerate(names):
        setattr(LegacyInstance, name, property(itemgetter(place)))
    make = cls.__new__

    @wraps(make)
    def new(of: type, *values: Any, **named: Any) -> Any:
        return make(of, *values, **named) if values or named else tuple.__new__(LegacyInstance)

    setattr(cls, "__new__", new)  # noqa: B010 - mypy rejects direct assignment here
    return cls
