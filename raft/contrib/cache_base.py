"""The cache implementation behind the Django and cachelib backends.

Cached values can always be recomputed. Calls therefore have a short timeout, and the cache evicts
keys before locks and counters run out of space.

Values keep their types: plain data is stored as CBOR, and everything else is pickled. As a result,
anyone who can write to the node's socket can run code in the processes that read the cache.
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

WAIT = 2.0  # default timeout of a call to the node, in seconds
_SILENCE = 3.0  # seconds after a timeout during which calls fail without contacting the node
_LOG_PERIOD = 60.0  # minimum seconds between two warnings about the same node
_LONGEST = 100 * 365 * 86400.0  # seconds; a key with a longer TTL never expires
_OVERHEAD = 200  # approximate bytes that a key uses in addition to its value
_PAGE = 1 << 20  # target size in bytes of one page of values when scanning keys
_MOST_NAMES = 1000  # maximum number of keys to list or delete in one request

_PICKLED = b"\xdaraft"
"""Prefix of a pickled value. No plain data is encoded with this CBOR tag, so user input cannot be
mistaken for a pickle.
"""
_SERIALIZED = b"\xd9\xd9\xf7"
"""Prefix of a serializer's output. It is CBOR tag 55799, which all releases' decoders skip."""
_VERBATIM = _SERIALIZED * 2
"""Prefix of a str or bytes stored without a serializer, so that no serializer parses it later."""
_PLAIN = (type(None), bool, int, float, str, bytes, Decimal, date)


class OwnNames(NamedTuple):
    """A pattern that matches the keys of one cache in a namespace shared with other caches."""

    start: str
    rest: str
    """A regular expression that must match the text after the prefix."""
    is_ambiguous: bool = False
    """True if keys of other caches may also match. `clear` then hides values without deleting."""

    def have(self, name: str) -> bool:
        """Return True if the key matches this pattern."""
        return name.startswith(self.start) and bool(re.match(self.rest, name[len(self.start) :]))


class _Known:
    """Backoff, logging and eviction state for one node, shared by the caches of this process.

    The state is kept outside `Cache` because frameworks create a cache object per thread or task.
    """

    def __init__(self) -> None:
        self.silent_until = 0.0
        self.next_record = 0.0
        # Bytes written since the last check of the node's usage. Starting at infinity makes the
        # first write trigger a check.
        self.written = inf
        # The last evicted key of each cache, by namespace and key prefix. Eviction resumes there.
        self.dropped: dict[tuple[str, str], str] = {}

    def warn(self, message: str, *arguments: object) -> None:
        """Log a warning, at most once per `_LOG_PERIOD`."""
        if THREADS.monotonic() >= self.next_record:
            self.next_record = THREADS.monotonic() + _LOG_PERIOD
            _log.warning(message, *arguments)


_known: dict[tuple[str, float], _Known] = {}
"""Node state by address and timeout, so a short timeout never makes other caches back off."""


class Cache:
    """A framework-independent cache, stored in a namespace of `raft.shared`. Thread-safe.

    The cache owns the whole namespace, unless `own_names` returns a pattern for its keys. `most`
    limits the number of keys. Above that limit, the oldest keys are evicted, at least `share` at a
    time.

    If `own_names` may miss some of the cache's keys, `clear_marker` names a key that `clear`
    writes. Values older than that marker count as missing, but use memory until they expire or are
    replaced.

    With `reads_plain`, a cache that has a serializer also returns values stored without one.

    If the node does not respond within `wait` seconds, it is not contacted for the next few
    seconds. Failed calls raise, or with `ignore_errors` behave like an empty cache that stores
    nothing.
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
        self._parts = Parts(node, check_seconds("the cache's wait option", wait))
        self._form = _AnyValue() if serializer is None else _Serialized(serializer, reads_plain)
        self._ignores_errors = ignore_errors
        self._own_names = own_names
        self._clear_marker = clear_marker
        self._limits = most, share
        self._known = _Known()
        if isinstance(node, str):
            self._known = _known.setdefault((node, wait), self._known)

    def get(self, names: list[str]) -> dict[str, Any]:
        """Return the values of the given keys, omitting missing and undecodable values."""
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
            # Serializers and unpickling can raise anything.
            except Exception as error:  # noqa: BLE001
                _log.debug("failed to decode cached value key=%s cause=%s", plain(name), error)
        return found

    def set(self, values: Mapping[str, Any], ttl: float | None) -> bool:
        """Set several values atomically. Return True if they were stored."""
        return _is_stored(self._set(values, ttl, None))

    def add(self, name: str, value: Any, ttl: float | None) -> bool:
        """Set a value if the key is missing or undecodable. Return True if it was stored."""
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
        """Add `amount` to a stored integer, and return the new value.

        Return None if the key is missing and `must_exist` is set, or after an ignored error.
        """
        self._delete_if_hidden(name)
        return self._grow(_OVERHEAD, Increment(self._part, name, amount, _fit(ttl), must_exist))

    def increment(self, name: str, amount: int) -> int | None:
        """Atomically add to an existing number, even a serialized one. Return None if missing."""
        while isinstance(self._form, _Serialized):
            rows, _ = self._fetch([name])
            found = self._read(rows)
            if name not in found:
                return None
            data, version, left = rows[name]
            if type(load_value(data)) is int:  # a plain integer can use the `Increment` command
                break
            number: int = found[name] + amount
            is_done, *conflict = self._set({name: number}, left, version)
            if is_done:
                return number
            if not conflict:  # the write failed with an error that `ignore_errors` suppressed
                return None
        return self.count(name, amount, must_exist=True)

    def touch(self, name: str, ttl: float | None) -> bool:
        """Reset a key's TTL to `ttl` seconds from now. Return True if the key exists."""
        self._delete_if_hidden(name)
        return self._do(False, SetTTL(self._part, name, None, _fit(ttl)))

    def delete(self, names: list[str]) -> bool:
        """Delete the given keys. Return True if at least one of them existed."""
        has_current = self._clear_marker() is None or bool(self._fetch(names)[0])
        return bool(self._do(0, DeleteKeys(self._part, names, None))) and has_current

    def clear(self) -> bool:
        """Clear this cache without affecting other caches. Return False after an ignored error."""
        if self._own_names is None:
            return self._do(None, DeleteKeys(self._part, None, None)) is not None
        names, marker = self._own_names(), self._clear_marker()
        if names and not names.is_ambiguous and self._try(None, lambda: self._drop(names)) is None:
            return False
        if marker is None:
            return True
        values = {marker: dump_value(None)}
        return _is_stored(self._grow(_OVERHEAD, SetKeys(self._part, values, None, None)))

    # ---- requests and error handling ----

    def _do(self, otherwise: T, command: KeyCommand[T]) -> T:
        return self._try(otherwise, lambda: self._parts.do(command))

    def _try(self, otherwise: T, call: Callable[[], T]) -> T:
        """Return the result of `call`, or `otherwise` if it fails and errors are ignored.

        After a timeout, calls fail immediately for `_SILENCE` seconds.
        """
        known = self._known
        error: Exception = EnqueueTimeoutError("cache call skipped: the node timed out recently")
        if THREADS.monotonic() >= known.silent_until:
            try:
                return call()
            except TimeoutError as caught:
                known.silent_until = THREADS.monotonic() + _SILENCE
                error = caught
            except RaftError as caught:
                # Invalid arguments are the caller's error, so they are never ignored.
                if isinstance(caught, ValueError):
                    raise
                error = caught
        if not self._ignores_errors:
            raise error
        known.warn(
            "cache unavailable, treating it as empty part=%s cause=%s", plain(self._part), error
        )
        return otherwise

    # ---- eviction ----

    def _grow(self, size: int, command: KeyCommand[T]) -> T | None:
        """Apply a command that adds about `size` bytes. Return None after an ignored error."""

        def call() -> T:
            self._leave_room(size)
            try:
                return self._parts.do(command)
            except (shared_machine.SharedFullError, FSMError) as error:
                if shared_machine.SharedFullError.__name__ not in repr(
                    error
                ):  # nodes of earlier releases report only the error's name, inside an `FSMError`
                    raise
                self._make_room(2 * size)
                return self._parts.do(command)

        return self._try(None, call)

    def _leave_room(self, size: int) -> None:
        """Reserve the last 10% of the shared state's capacity for locks and counters.

        Above 90% usage, evict twice as many bytes as were written since the last check.
        """
        known = self._known
        known.written += size
        # Check the usage only after about 0.1% of the capacity has been written.
        if known.written > shared_machine._MOST_BYTES >> 10:
            written, known.written = known.written, 0
            sizes = self._parts.ask("sizes", is_consistent=False)
            if sizes["bytes"] > shared_machine._MOST_BYTES * 0.9:
                self._make_room(2 * (size if written == inf else written))

    def _make_room(self, size: float) -> None:
        """Evict about `size` bytes from this cache, in key order, resuming after the last key."""
        self._known.warn("shared state is nearly full, evicting cache keys part=%s", self._part)
        names = OwnNames("", "") if self._own_names is None else self._own_names()
        if names is not None:  # without a pattern, the cache cannot identify its own keys
            at = self._part, names.start
            last = self._drop(names, self._known.dropped.get(at, ""), size)
            self._known.dropped[at] = last or self._drop(names, "", size)

    def _drop(self, names: OwnNames, after: str = "", size: float = inf) -> str:
        """Delete about `size` bytes of keys that match `names`, starting after the key `after`.

        Return the last key scanned, or "" if the scan reached the end.
        """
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
    """Clamp a TTL to the range that the node accepts: negative becomes 0, huge becomes None."""
    return None if ttl is None or ttl > _LONGEST else max(0.0, ttl)


# ---- value encoding ----


class _UnstorableError(pickle.PicklingError, ValueError):
    """A value cannot be stored in a form that would read back correctly.

    Other cache backends raise `PicklingError` and earlier releases raised `ValueError`, so this
    error is both.
    """


class _AnyValue:
    """The default codec, which stores plain data as CBOR and pickles everything else.

    Plain data is not pickled, so that the node can increment numbers and older clients can read it.
    """

    def dump(self, value: Any) -> bytes:
        with suppress(ValueError, RecursionError):
            if _is_plain(value) and not _is_pickle(value):
                return (_VERBATIM if type(value) in (str, bytes) else b"") + dump_value(value)
        if type(value) is object:
            raise _UnstorableError("cannot cache a bare object(): a copy would never equal it")
        try:
            return _PICKLED + dump_value(pickle.dumps(value, pickle.HIGHEST_PROTOCOL))
        except Exception as error:
            kind = type(value).__name__
            raise _UnstorableError(f"this {kind} cannot be pickled: {error}") from error

    def load(self, data: bytes) -> Any:
        if data.startswith(_PICKLED):
            return pickle.loads(load_value(data[len(_PICKLED) :]))
        if data.startswith(_SERIALIZED) and not data.startswith(_VERBATIM):
            raise ValueError("the value was written by a serializer, but this cache has none")
        return load_value(data)


class _Serialized:
    """A codec that encodes values with the application's serializer."""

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
            raise ValueError("the value was stored without this cache's serializer")
        try:
            return self._serializer.loads(stored)
        except Exception:
            # Unmarked bytes may be the output of another serializer, written by an earlier release.
            is_plain = not data.startswith((_SERIALIZED, _PICKLED)) and type(stored) is not bytes
            if self._reads_plain and is_plain:
                return stored
            raise


def _is_plain(value: Any) -> bool:
    """Return True if a CBOR round trip preserves both the value and its type."""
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

    Such bytes must not be stored as plain data: a cache whose serializer is pickle would unpickle
    them, and release 0.1.0 would report a miss.
    """
    return type(value) is bytes and value[:1] == pickle.PROTO and value[-1:] == pickle.STOP
