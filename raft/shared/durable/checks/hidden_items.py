"""Notices a reordered loop whose steps get their item inside an object or a closure.

The digest of a call omits such objects, because a client differs from one process to the next. So
the mark holds a second digest, of the strings in them. A difference proves nothing. But if a call
has exactly the strings of a record that went to another call, the calls have changed places.
"""

import gc
import hashlib
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MethodType, ModuleType
from typing import Any
from uuid import UUID

from raft.shared.durable.identity import captured_values
from raft.shared.durable.values.data_objects import SCALAR_TYPES, is_url_class

_MAX_LEVELS = 4  # the object, and then enough for the headers of an `email.message.Message`
_MAX_VALUES_PER_LEVEL = 50


def digest_of_strings(objects: Iterable[object]) -> bytes | None:
    """Return a digest of the strings near the surface of objects, or None if they have none."""
    strings, level = set(), list[Any](islice(objects, _MAX_VALUES_PER_LEVEL))
    for _ in range(_MAX_LEVELS):
        inner: list[Any] = []
        for value in level:
            if issubclass(cls := type(value), str):
                strings.add(str.__getitem__(value, slice(1000)))
            elif (
                cls is UUID
                or is_url_class(cls)
                or (issubclass(cls, PurePath) and "pathlib" in cls.__module__)
            ):
                strings.add(str(value))
            elif cls not in SCALAR_TYPES and len(inner) < _MAX_VALUES_PER_LEVEL:
                inner += islice(_parts_of(value), _MAX_VALUES_PER_LEVEL - len(inner))
        level = inner
    if not strings:
        return None
    return hashlib.blake2b(ascii(sorted(strings)).encode(), digest_size=8).digest()


def _parts_of(value: Any) -> Iterable[Any]:
    cls = type(value)
    if cls is FunctionType:
        return captured_values(value)
    if cls is MethodType:
        return [value.__self__]
    if issubclass(cls, dict):
        return dict.values(value)
    if cls in (list, tuple):
        return list(value[:_MAX_VALUES_PER_LEVEL])
    if cls.__dictoffset__ and not issubclass(cls, type | ModuleType):
        try:
            return dict.values(object.__getattribute__(value, "__dict__"))
        except Exception:  # noqa: BLE001 - a proxy may define `__dict__` as a property
            return ()
    return gc.get_referents(value) if "__slots__" in vars(cls) else ()


class HiddenItems:
    """Compares the strings in the calls of one step with those in its records, in one replay."""

    def __init__(self) -> None:
        # For each digest of strings: how many more records than calls have had it.
        self._surplus: Counter[bytes] = Counter()
        self._given: dict[bytes, bytes] = {}  # the result that a call has got from another's record
        self._recorded: dict[bytes, bytes] = {}  # the result of a record that another call has got

    def lend(self, recorded: bytes, called: bytes, result: bytes) -> bool:
        """Note that a call has got the `result` of a record with other strings.

        Return True if this shows that a call has got another result than its own.
        """
        self._surplus[recorded] += 1
        self._surplus[called] -= 1
        self._recorded[recorded] = self._given[called] = result
        own_result = self._recorded.get(called, result)
        other_result = self._given.get(recorded, result)
        return own_result != result or other_result != result

    def is_repeated(self, called: bytes) -> bool:
        """Return True if a new call has the strings of a record that went to another call."""
        if self._surplus[called] < 0:
            # A loop's items do not recur, so this is one object whose state the steps change.
            self._surplus.clear()
        return self._surplus[called] > 0
