"""What the caches for Django and cachelib have in common.

All that a cache holds can be made again, only slower. So nobody waits for it longer than that is
worth, and it makes room for locks and counters before they need it.

Values come back as they were. Plain data is stored as plain data, and all else is pickled. So who
can write to the node's socket can run code in the processes that read the cache.
"""

from __future__ import annotations

import pickle
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from math import inf
from typing import Any, NamedTuple, TypeVar

from raft.client import RaftClient
from raft.encoding.values import dump_value, load_value
from raft.errors import EnqueueTimeoutError, FSMError, RaftError
from raft.logs import get_logger
from raft.node import Raft
from raft.runtime import THREADS
from raft.shared.client.connection import Parts
from raft.shared.client.validation import check_seconds
from raft.shared.fsm import machine as shared_machine
from raft.shared.fsm.commands import DeleteKeys, Increment, KeyCommand, SetKeys, SetTTL
from raft.shared.fsm.keyspace import SetResult
from raft.types import plain

_log = get_logger(__name__)

T = TypeVar("T")

WAIT = 2.0  # seconds for the answer of a node
_SILENCE = 3.0  # seconds for which a node is not asked after it did not answer
_LOG_PERIOD = 60.0  # seconds between two records about one node
_LONGEST = 100 * 365 * 86400.0  # seconds; what is to live longer lives for ever
_OVERHEAD = 200  # bytes that a key takes beside its value, about
_PAGE = 1 << 20  # bytes of values in an answer, about
_MOST_NAMES = 1000  # in a command

_PICKLED = b"\xdaraft"
"""In front of a pickle: a tag of CBOR, with which no plain data begins, whoever has typed it."""
_SERIALIZED = b"\xd9\xd9\xf7"
"""Marks a serializer's output. All releases read it: decoders skip this CBOR tag, 55799."""
_VERBATIM = _SERIALIZED * 2
"""Marks a string or bytes that no serializer has written, so that none parses it later."""
_PLAIN = (type(None), bool, int, float, str, bytes, Decimal, date)


class OwnNames(NamedTuple):
    """How the names of a cache begin, if it shares a part with others."""

    start: str
    rest: str
    """What comes next, as a regular expression."""
    is_ambiguous: bool = False
    """Whether the names of other caches may match, too. Then `clear` only hides the values."""

    def have(self, name: str) -> bool:
        """Tell whether a name is one of these."""
        return name.startswith(self.start) and bool(re.match(self.rest, name[len(self.start) :]))


class _Known:
    """What this process knows of a node. Frameworks make a cache object for each thread or task."""

    def __init__(self) -> None:
        self.silent_until = 0.0
        self.next_record = 0.0
        self.written = inf  # bytes since it was asked how full it is; not yet
        self.dropped: dict[tuple[str, str], str] = {}  # the last name that made room, by cache

    def warn(self, message: str, *arguments: object) -> None:
        """Write a record now and then."""
        if THREADS.monotonic() >= self.next_record:
            self.next_record = THREADS.monotonic() + _LOG_PERIOD
            _log.warning(message, *arguments)


_known: dict[tuple[str, float], _Known] = {}
"""By address, and by how long a cache waits: who is patient asks where others have given up."""


class Cache:
    """The values of one cache, by name. Any thread calls.

    It has a part for itself, unless `own_names` says which names there are its own. With `most` it
    keeps so many keys; when there are more, it drops those that were set first, at least `share`.

    If `own_names` may miss some of its names, `clear_marker` names a key that `clear` writes.
    Older values count as missing. They take up memory until they expire or are replaced.

    With `reads_plain`, a cache that has a serializer also returns values stored without one.

    A node that does not answer in `wait` seconds is not asked for some more. Then calls raise, or
    with `ignore_errors` do what they would do in an empty cache that stores nothing.
    """

    def __init__(
        self,
        node: str | Raft | RaftClient,
        part: str,
        serializer: Any = None,
        *,
        wait: float = WAIT,
        ignore_errors: bool = False,
        reads_plain: bool = False,
        own_names: Callable[[], OwnNames | None] | None = None,
        clear_marker: Callable[[], str | None] = lambda: None,
        most: int | None = None,
        share: int = 0,
    ) -> None:
        self.place = (node, part)
        self._part = part
        self._parts = Parts(node, check_seconds("the time to wait for a cache", wait))
        self._form = _AnyValue() if serializer is None else _Serialized(serializer, reads_plain)
        self._ignores_errors = ignore_errors
        self._own_names = own_names
        self._clear_marker = clear_marker
        self._limits = most, share
        self._known = _Known()
        if isinstance(node, str):
            self._known = _known.setdefault((node, wait), self._known)

    def get(self, names: list[str]) -> dict[str, Any]:
        """Return the values that are there, and can be read."""
        rows, _ = self._fetch(names)
        return self._read(rows)

    def _fetch(self, names: list[str]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the rows of the current values, and those of values that `clear` has hidden."""
        marker = self._clear_marker()
        asked = names if marker is None else [*names, marker]
        rows: dict[Any, Any] = self._try({}, lambda: self._parts.ask("get", self._part, asked))
        _, cleared_at, *_ = rows.pop(marker, (None, 0))
        hidden = {name: rows.pop(name) for name, row in list(rows.items()) if row[1] < cleared_at}
        return rows, hidden

    def _delete_if_hidden(self, name: str) -> None:
        """Delete a value that `clear` has hidden, so that the next command does not revive it."""
        if self._clear_marker() is not None:
            _, hidden = self._fetch([name])
            if hidden:
                self._do(0, DeleteKeys(self._part, [name], hidden[name][1]))

    def _read(self, rows: Mapping[str, Any]) -> dict[str, Any]:
        found = {}
        for name, (data, *_) in rows.items():
            try:
                found[name] = self._form.load(data)
            except Exception as error:  # noqa: BLE001 - of any serializer, or of a class that has changed
                _log.debug("a value cannot be read key=%s cause=%s", plain(name), error)
        return found

    def set(self, values: Mapping[str, Any], ttl: float | None) -> bool:
        """Set values; tell whether they were stored."""
        return _is_stored(self._set(values, ttl, None))

    def add(self, name: str, value: Any, ttl: float | None) -> bool:
        """Set a value if there is none that can be read; tell whether it was stored."""
        self._delete_if_hidden(name)
        result = self._set({name: value}, ttl, 0)
        if result is not None and not result[0] and not self._read({name: result[1:]}):
            result = self._set({name: value}, ttl, result[2])
        return _is_stored(result)

    def _set(
        self, values: Mapping[str, Any], ttl: float | None, version: int | None
    ) -> SetResult | None:
        data = {name: self._form.dump(value) for name, value in values.items()}
        size = sum(len(value) + _OVERHEAD for value in data.values())
        return self._grow(size, SetKeys(self._part, data, _fit(ttl), version, *self._limits))

    def count(
        self, name: str, amount: int, ttl: float | None = None, *, must_exist: bool = False
    ) -> int | None:
        """Add to a number, and return it; None if it must exist, and does not."""
        self._delete_if_hidden(name)
        return self._grow(_OVERHEAD, Increment(self._part, name, amount, _fit(ttl), must_exist))

    def increment(self, name: str, amount: int) -> int | None:
        """Add to an existing number atomically, even a serialized one; None if it is missing."""
        while isinstance(self._form, _Serialized):
            rows, _ = self._fetch([name])
            found = self._read(rows)
            if name not in found:
                return None
            data, version, left = rows[name]
            if type(load_value(data)) is int:  # the state machine can add to it
                break
            number: int = found[name] + amount
            is_done, *conflict = self._set({name: number}, left, version)
            if is_done:
                return number
            if not conflict:  # the node is silent, and errors are ignored
                return None
        return self.count(name, amount, must_exist=True)

    def touch(self, name: str, ttl: float | None) -> bool:
        """Let a value live for so many seconds from now on; tell whether it was there."""
        self._delete_if_hidden(name)
        return self._do(False, SetTTL(self._part, name, None, _fit(ttl)))

    def delete(self, names: list[str]) -> bool:
        """Delete values; tell whether there was any."""
        has_current = self._clear_marker() is None or bool(self._fetch(names)[0])
        return bool(self._do(0, DeleteKeys(self._part, names, None))) and has_current

    def clear(self) -> bool:
        """Delete all values of this cache, and of no other one; False if the node is silent."""
        if self._own_names is None:
            return self._do(None, DeleteKeys(self._part, None, None)) is not None
        names, marker = self._own_names(), self._clear_marker()
        if names and not names.is_ambiguous and self._try(None, lambda: self._drop(names)) is None:
            return False
        if marker is None:
            return True
        values = {marker: dump_value(None)}
        return _is_stored(self._grow(_OVERHEAD, SetKeys(self._part, values, None, None)))

    # ---- how it is asked ----

    def _do(self, otherwise: T, command: KeyCommand[T]) -> T:
        return self._try(otherwise, lambda: self._parts.do(command))

    def _try(self, otherwise: T, call: Callable[[], T]) -> T:
        """Return the answer, or what an empty cache answers if the node is silent."""
        known = self._known
        error: Exception = EnqueueTimeoutError("the node did not answer the cache a moment ago")
        if THREADS.monotonic() >= known.silent_until:
            try:
                return call()
            except TimeoutError as caught:
                known.silent_until = THREADS.monotonic() + _SILENCE
                error = caught
            except RaftError as caught:
                if isinstance(caught, ValueError):  # the caller is wrong, not the node
                    raise
                error = caught
        if not self._ignores_errors:
            raise error
        known.warn("a cache counts as empty part=%s cause=%s", plain(self._part), error)
        return otherwise

    # ---- room ----

    def _grow(self, size: int, command: KeyCommand[T]) -> T | None:
        """Apply a command that adds about `size` bytes. Return None after an ignored error."""

        def call() -> T:
            self._leave_room(size)
            try:
                return self._parts.do(command)
            except (shared_machine.SharedFullError, FSMError) as error:
                if shared_machine.SharedFullError.__name__ not in repr(
                    error
                ):  # early nodes only name it
                    raise
                self._make_room(2 * size)
                return self._parts.do(command)

        return self._try(None, call)

    def _leave_room(self, size: int) -> None:
        """Leave the last tenth to locks and counters: there, drop twice as much as was written."""
        known = self._known
        known.written += size
        if known.written > shared_machine._MOST_BYTES >> 10:  # not each time
            written, known.written = known.written, 0
            sizes = self._parts.ask("sizes", is_consistent=False)
            if sizes["bytes"] > shared_machine._MOST_BYTES * 0.9:
                self._make_room(2 * (size if written == inf else written))

    def _make_room(self, size: float) -> None:
        """Drop values of this cache that take so much: each time those that come next by name."""
        self._known.warn("the shared parts are nearly full: a cache drops keys part=%s", self._part)
        names = OwnNames("", "") if self._own_names is None else self._own_names()
        if names is not None:  # else it does not know which are its own
            at = self._part, names.start
            last = self._drop(names, self._known.dropped.get(at, ""), size)
            self._known.dropped[at] = last or self._drop(names, "", size)

    def _drop(self, names: OwnNames, after: str = "", size: float = inf) -> str:
        """Drop own values after a name that take so much; return the last, or "" at the end."""
        most = 10
        while size > 0:
            rows = self._parts.ask("list", self._part, names.start, after, most)
            if not rows:
                return ""
            own, seen = [], 0
            for after, (value, *_) in rows.items():
                seen += len(value) + _OVERHEAD
                if names.have(after):
                    own.append(after)
                    size -= len(value) + _OVERHEAD
                if size <= 0:
                    break
            if own:
                self._parts.do(DeleteKeys(self._part, own, None))
            most = min(max(1, most * _PAGE // seen), _MOST_NAMES)
        return after


def _is_stored(result: SetResult | None) -> bool:
    return result is not None and result[0]


def _fit(ttl: float | None) -> float | None:
    """Return a time to live that the node takes; what has ended already ends at once."""
    return None if ttl is None or ttl > _LONGEST else max(0.0, ttl)


# ---- values ----


class _UnstorableError(pickle.PicklingError, ValueError):
    """A value could not come back. Other caches raise one of these, early releases the other."""


class _AnyValue:
    """Plain data as it is, so that numbers can be counted, and early clients read it."""

    def dump(self, value: Any) -> bytes:
        with suppress(ValueError, RecursionError):
            if _is_plain(value) and not _is_pickle(value):
                return (_VERBATIM if type(value) in (str, bytes) else b"") + dump_value(value)
        if type(value) is object:
            raise _UnstorableError("an object() equals nothing but itself: it could not come back")
        try:
            return _PICKLED + dump_value(pickle.dumps(value, pickle.HIGHEST_PROTOCOL))
        except Exception as error:
            kind = type(value).__name__
            raise _UnstorableError(f"this {kind} cannot be pickled: {error}") from error

    def load(self, data: bytes) -> Any:
        if data.startswith(_PICKLED):
            return pickle.loads(load_value(data[len(_PICKLED) :]))
        if data.startswith(_SERIALIZED) and not data.startswith(_VERBATIM):
            raise ValueError("a serializer has written it that is not set any more")
        return load_value(data)


class _Serialized:
    """What a serializer makes of values."""

    def __init__(self, serializer: Any, reads_plain: bool) -> None:
        self._serializer = serializer
        self._reads_plain = reads_plain

    def dump(self, value: Any) -> bytes:
        output = self._serializer.dumps(value)
        return (_SERIALIZED if isinstance(output, bytes | str) else b"") + dump_value(output)

    def load(self, data: bytes) -> Any:
        stored = load_value(data)
        if data.startswith(_VERBATIM):
            if self._reads_plain:
                return stored
            raise ValueError("it was stored without the serializer")
        try:
            return self._serializer.loads(stored)
        except Exception:
            # Unmarked bytes may be the output of another serializer, written by an earlier release.
            is_plain = not data.startswith((_SERIALIZED, _PICKLED)) and type(stored) is not bytes
            if self._reads_plain and is_plain:
                return stored
            raise


def _is_plain(value: Any) -> bool:
    """Tell whether a value comes back from CBOR as it is, and with its type."""
    kind = type(value)
    if kind is list:
        return all(map(_is_plain, value))
    if kind is dict:
        return all(map(_is_key, value)) and all(map(_is_plain, value.values()))
    return kind in _PLAIN or (kind is datetime and value.tzinfo is UTC)


def _is_key(key: Any) -> bool:
    return type(key) is str or (type(key) is int and abs(key) < 1 << 63)


def _is_pickle(value: Any) -> bool:
    """Return True for bytes that look like a pickle.

    Those are not stored bare: a cache whose serializer is pickle would load them, and 0.1.0 would
    report a miss.
    """
    return type(value) is bytes and value[:1] == pickle.PROTO and value[-1:] == pickle.STOP
