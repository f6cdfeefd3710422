"""The cache implementation behind the Django and cachelib backends.

Cached values can always be recomputed. Calls therefore have a short timeout, and the cache evicts
keys before locks and counters run out of space.

Values keep their types: plain data is stored as CBOR, and everything else is pickled. As a result,
anyone who can write to the node's socket can run code in the processes that read the cache.
"""

import pickle
import re
from collections.abc import Callable, Mapping
from datetime import UTC, date, datetime
from decimal import Decimal
from math import inf
from typing import Any, NamedTuple

from raft.client import RaftClient
from raft.encoding.values import dump_request, dump_value, load_value, pack_values
from raft.errors import CommandTooLargeError, EnqueueTimeoutError, ProtocolError, RaftError
from raft.logs import get_logger
from raft.node import Raft
from raft.runtime import THREADS
from raft.shared.client.connection import SharedConnection
from raft.shared.client.validation import check_seconds
from raft.shared.fsm import machine as shared_machine
from raft.shared.fsm.commands import DeleteKeys, Increment, KeyCommand, SetKeys, SetTTL
from raft.shared.fsm.keyspace import SetResult
from raft.types import sanitize_for_log

_log = get_logger(__name__)


DEFAULT_CALL_TIMEOUT = 2.0  # default timeout of a call to the node, in seconds
# Seconds after a timeout during which calls fail without contacting the node.
_TIMEOUT_BACKOFF = 3.0
_WARNING_INTERVAL = 60.0  # minimum seconds between two warnings about the same node
_MAX_TTL = 100 * 365 * 86400.0  # seconds; a key with a longer TTL never expires
_KEY_OVERHEAD_BYTES = 200  # approximate bytes that a key uses in addition to its value
_PAGE_BYTES = 1 << 20  # target size in bytes of one page of values when scanning keys
_MAX_KEYS_PER_REQUEST = 1000  # maximum number of keys to list or delete in one request

_PICKLE_TAG = b"\xdaraft"
"""Prefix of a pickled value. No plain data is encoded with this CBOR tag, so user input cannot be
mistaken for a pickle.
"""
_SERIALIZER_TAG = b"\xd9\xd9\xf7"
"""Prefix of a serializer's output. It is CBOR tag 55799, which all releases' decoders skip."""
_VERBATIM_TAG = _SERIALIZER_TAG * 2
"""Prefix of a str or bytes stored without a serializer, so that no serializer parses it later."""
_PLAIN_TYPES = (type(None), bool, int, float, str, bytes, Decimal, date)


class KeyPattern(NamedTuple):
    """A pattern that matches the keys of one cache in a namespace shared with other caches."""

    prefix: str
    rest_regex: str
    """A regular expression that must match the text after the prefix."""
    is_ambiguous: bool = False
    """True if keys of other caches may also match. `clear` then hides values without deleting."""

    def matches(self, name: str) -> bool:
        """Return True if the key matches this pattern."""
        return name.startswith(self.prefix) and bool(
            re.match(self.rest_regex, name[len(self.prefix) :])
        )


class _NodeState:
    """Backoff, logging and eviction state for one node, shared by the caches of this process.

    The state is kept outside `Cache` because frameworks create a cache object per thread or task.
    """

    def __init__(self) -> None:
        self.backoff_until = 0.0
        self.next_warning_at = 0.0
        # Bytes written since the last check of the node's usage. Starting at infinity makes the
        # first write trigger a check.
        self.bytes_since_check = inf
        # The last evicted key of each cache, by namespace and key prefix. Eviction resumes there.
        self.last_evicted: dict[tuple[str, str], str] = {}

    def warn(self, message: str, *arguments: object) -> None:
        """Log a warning, at most once per `_WARNING_INTERVAL`."""
        if THREADS.monotonic() >= self.next_warning_at:
            self.next_warning_at = THREADS.monotonic() + _WARNING_INTERVAL
            _log.warning(message, *arguments)


_node_states: dict[tuple[str, float], _NodeState] = {}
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
        wait: float = DEFAULT_CALL_TIMEOUT,
        ignore_errors: bool = False,
        reads_plain: bool = False,
        own_names: Callable[[], KeyPattern | None] | None = None,
        clear_marker: Callable[[], str | None] = lambda: None,
        most: int | None = None,
        share: int = 0,
    ) -> None:
        self.location = (node, part)
        self._namespace = part
        self._connection = SharedConnection(node, check_seconds("the cache's wait option", wait))
        self._codec = (
            _DefaultCodec() if serializer is None else _SerializerCodec(serializer, reads_plain)
        )
        self._ignores_errors = ignore_errors
        self._key_pattern = own_names
        self._clear_marker = clear_marker
        self._limits = most, share
        self._node_state = _NodeState()
        if isinstance(node, (str, list, tuple)):
            self._node_state = _node_states.setdefault(
                (self._connection.address, wait), self._node_state
            )

    def get(self, names: list[str]) -> dict[str, Any]:
        """Return the values of the given keys, omitting missing and undecodable values."""
        rows, _ = self._fetch(names)
        return self._decode_rows(rows)

    def _fetch(self, names: list[str]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the rows of the current values, and those of values that `clear` has hidden."""
        marker = self._clear_marker()
        asked = names if marker is None else [*names, marker]
        rows: dict[Any, Any] = self._call_with_fallback(
            {}, lambda: self._connection.query("get", self._namespace, asked)
        )
        _, cleared_at, *_ = rows.pop(marker, (None, 0))
        hidden = {name: rows.pop(name) for name, row in list(rows.items()) if row[1] < cleared_at}
        return rows, hidden

    def _delete_if_hidden(self, name: str) -> None:
        """Delete a value that `clear` has hidden, so that the next command does not revive it."""
        if self._clear_marker() is not None:
            _, hidden = self._fetch([name])
            if hidden:
                self._apply(0, DeleteKeys(self._namespace, [name], hidden[name][1]))

    def _decode_rows(self, rows: Mapping[str, Any]) -> dict[str, Any]:
        found = {}
        for name, (data, *_) in rows.items():
            try:
                found[name] = self._codec.load(data)
            # Serializers and unpickling can raise anything.
            except Exception as error:  # noqa: BLE001
                _log.debug(
                    "failed to decode cached value key=%s cause=%s", sanitize_for_log(name), error
                )
        return found

    def set(self, values: Mapping[str, Any], ttl: float | None) -> bool:
        """Set several values atomically. Return True if they were stored."""
        return _is_stored(self._set(values, ttl, None))

    def add(self, name: str, value: Any, ttl: float | None) -> bool:
        """Set a value if the key is missing or undecodable. Return True if it was stored."""
        self._delete_if_hidden(name)
        result = self._set({name: value}, ttl, 0)
        if result is not None and not result[0] and not self._decode_rows({name: result[1:]}):
            result = self._set({name: value}, ttl, result[2])
        return _is_stored(result)

    def _set(
        self, values: Mapping[str, Any], ttl: float | None, version: int | None
    ) -> SetResult | None:
        data = pack_values(values, self._codec.dump)
        size = sum(len(value) + _KEY_OVERHEAD_BYTES for value in data.values())
        return self._apply_with_eviction(
            size, SetKeys(self._namespace, data, _clamp_ttl(ttl), version, *self._limits)
        )

    def count(
        self, name: str, amount: int, ttl: float | None = None, *, must_exist: bool = False
    ) -> int | None:
        """Add `amount` to a stored integer, and return the new value.

        Return None if the key is missing and `must_exist` is set, or after an ignored error.
        """
        self._delete_if_hidden(name)
        return self._apply_with_eviction(
            _KEY_OVERHEAD_BYTES,
            Increment(self._namespace, name, amount, _clamp_ttl(ttl), must_exist, "exact"),
        )

    def increment(self, name: str, amount: int) -> int | None:
        """Atomically add to an existing number, even a serialized one. Return None if missing."""
        while isinstance(self._codec, _SerializerCodec):
            rows, _ = self._fetch([name])
            found = self._decode_rows(rows)
            if name not in found:
                return None
            data, version, left = rows[name]
            if type(load_value(data)) is int:  # a plain integer can use the `Increment` command
                break
            number: int = found[name] + amount
            is_done, *conflict = self._set({name: number}, left, version) or (False,)
            if is_done:
                return number
            if not conflict:  # the write failed with an error that `ignore_errors` suppressed
                return None
        return self.count(name, amount, must_exist=True)

    def touch(self, name: str, ttl: float | None) -> bool:
        """Reset a key's TTL to `ttl` seconds from now. Return True if the key exists."""
        self._delete_if_hidden(name)
        return self._apply(False, SetTTL(self._namespace, name, None, _clamp_ttl(ttl)))

    def delete(self, names: list[str]) -> bool:
        """Delete the given keys. Return True if at least one of them existed."""
        has_current = self._clear_marker() is None or bool(self._fetch(names)[0])
        return bool(self._apply(0, DeleteKeys(self._namespace, names, None))) and has_current

    def clear(self) -> bool:
        """Clear this cache without affecting other caches. Return False after an ignored error."""
        if self._key_pattern is None:
            return self._apply(None, DeleteKeys(self._namespace, None, None)) is not None
        names, marker = self._key_pattern(), self._clear_marker()
        if (
            names
            and not names.is_ambiguous
            and self._call_with_fallback(None, lambda: self._delete_matching(names)) is None
        ):
            return False
        if marker is None:
            return True
        values = {marker: dump_value(None)}
        return _is_stored(
            self._apply_with_eviction(
                _KEY_OVERHEAD_BYTES, SetKeys(self._namespace, values, None, None)
            )
        )

    # ---- requests and error handling ----

    def _apply[T](self, fallback: T, command: KeyCommand[T]) -> T:
        return self._call_with_fallback(fallback, lambda: self._connection.apply(command))

    def _call_with_fallback[T](self, fallback: T, call: Callable[[], T]) -> T:
        """Return the result of `call`, or `fallback` if it fails and errors are ignored.

        After a timeout, calls fail immediately for `_TIMEOUT_BACKOFF` seconds.
        """
        state = self._node_state
        error: Exception = EnqueueTimeoutError(
            "cache call skipped because a recent request to the node timed out"
        )
        if THREADS.monotonic() >= state.backoff_until:
            try:
                return call()
            except TimeoutError as caught:
                state.backoff_until = THREADS.monotonic() + _TIMEOUT_BACKOFF
                error = caught
            except RaftError as caught:
                # Invalid arguments are the caller's error, so they are never ignored.
                if isinstance(caught, ValueError):
                    raise
                error = caught
        if not self._ignores_errors:
            raise error
        state.warn(
            "cache unavailable, treating it as empty part=%s cause=%s",
            sanitize_for_log(self._namespace),
            error,
        )
        return fallback

    # ---- eviction ----

    def _apply_with_eviction[T](self, size: int, command: KeyCommand[T]) -> T | None:
        """Apply a command that adds about `size` bytes. Return None after an ignored error."""

        def call() -> T:
            self._evict_if_nearly_full(size)
            try:
                return self._connection.apply(command)
            except shared_machine.SharedFullError:
                self._evict(2 * size)
                return self._connection.apply(command)

        return self._call_with_fallback(None, call)

    def _evict_if_nearly_full(self, size: int) -> None:
        """Reserve the last 10% of the shared state's capacity for locks and counters.

        Above 90% usage, evict twice as many bytes as were written since the last check.
        """
        state = self._node_state
        state.bytes_since_check += size
        # Check the usage only after about 0.1% of the capacity has been written.
        if state.bytes_since_check > shared_machine._MAX_STATE_BYTES >> 10:
            written, state.bytes_since_check = state.bytes_since_check, 0
            sizes = self._connection.query("sizes", is_consistent=False)
            if sizes["bytes"] > shared_machine._MAX_STATE_BYTES * 0.9:
                self._evict(2 * (size if written == inf else written))

    def _evict(self, size: float) -> None:
        """Evict about `size` bytes from this cache, in key order, resuming after the last key."""
        self._node_state.warn(
            "shared state is nearly full, evicting cache keys part=%s", self._namespace
        )
        names = KeyPattern("", "") if self._key_pattern is None else self._key_pattern()
        if names is not None:  # without a pattern, the cache cannot identify its own keys
            cursor_key = self._namespace, names.prefix
            last = self._delete_matching(
                names, self._node_state.last_evicted.get(cursor_key, ""), size
            )
            self._node_state.last_evicted[cursor_key] = last or self._delete_matching(
                names, "", size
            )

    def _delete_matching(self, names: KeyPattern, after: str = "", size: float = inf) -> str:
        """Delete about `size` bytes of keys that match `names`, starting after the key `after`.

        Return the last key scanned, or "" if the scan reached the end.
        """
        page_size = 10
        while size > 0:
            rows = self._connection.query("list", self._namespace, names.prefix, after, page_size)
            if not rows:
                return ""
            own, seen = [], 0
            for after, (value, *_) in rows.items():
                seen += len(value) + _KEY_OVERHEAD_BYTES
                if names.matches(after):
                    own.append(after)
                    size -= len(value) + _KEY_OVERHEAD_BYTES
                if size <= 0:
                    break
            if own:
                self._connection.apply(DeleteKeys(self._namespace, own, None))
            page_size = min(max(1, page_size * _PAGE_BYTES // seen), _MAX_KEYS_PER_REQUEST)
        return after


def _is_stored(result: SetResult | None) -> bool:
    return result is not None and result[0]


def _clamp_ttl(ttl: float | None) -> float | None:
    """Clamp a TTL to the range that the node accepts: negative becomes 0, huge becomes None."""
    return None if ttl is None or ttl > _MAX_TTL else max(0.0, ttl)


# ---- value encoding ----


class _DefaultCodec:
    """The default codec, which stores plain data as CBOR and pickles everything else.

    Plain data is not pickled, so that the node can increment numbers.
    """

    def dump(self, value: Any) -> bytes:
        try:
            if type(value) in (str, bytes) and not _is_pickle(value):
                return _VERBATIM_TAG + dump_request(value)
            if _is_plain(value) and not _is_pickle(value):
                data = dump_request(value)
                load_value(data)  # refuses a huge number, which a pickle can hold
                return data
        except CommandTooLargeError:
            raise
        except ValueError, RecursionError, ProtocolError:
            pass
        if type(value) is object:
            raise pickle.PicklingError("cannot cache a bare object(): a copy would never equal it")
        try:
            pickled = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        except Exception as error:
            kind = type(value).__name__
            raise pickle.PicklingError(f"this {kind} cannot be pickled: {error}") from error
        return _PICKLE_TAG + dump_request(pickled)

    def load(self, data: bytes) -> Any:
        if data.startswith(_PICKLE_TAG):
            return pickle.loads(load_value(data[len(_PICKLE_TAG) :]))
        if data.startswith(_SERIALIZER_TAG) and not data.startswith(_VERBATIM_TAG):
            raise ValueError(
                "cannot decode the cached value: it was written by a serializer, but this"
                " cache has no serializer configured"
            )
        return load_value(data)


class _SerializerCodec:
    """A codec that encodes values with the application's serializer."""

    def __init__(self, serializer: Any, reads_plain: bool) -> None:
        self._serializer = serializer
        self._reads_plain = reads_plain

    def dump(self, value: Any) -> bytes:
        output = self._serializer.dumps(value)
        return (_SERIALIZER_TAG if isinstance(output, (bytes, str)) else b"") + dump_request(output)

    def load(self, data: bytes) -> Any:
        stored = load_value(data)
        if data.startswith(_VERBATIM_TAG):
            if self._reads_plain:
                return stored
            raise ValueError(
                "cannot decode the cached value: it was stored without this cache's serializer"
            )
        try:
            return self._serializer.loads(stored)
        except Exception:
            # Unmarked bytes may be the output of another serializer, stored before marks existed.
            is_plain = (
                not data.startswith((_SERIALIZER_TAG, _PICKLE_TAG)) and type(stored) is not bytes
            )
            if self._reads_plain and is_plain:
                return stored
            raise


def _is_plain(value: Any) -> bool:
    """Return True if a CBOR round trip preserves both the value and its type."""
    kind = type(value)
    if kind is list:
        return all(map(_is_plain, value))
    if kind is dict:
        return all(map(_is_plain_key, value)) and all(map(_is_plain, value.values()))
    return kind in _PLAIN_TYPES or (kind is datetime and value.tzinfo is UTC)


def _is_plain_key(key: Any) -> bool:
    return type(key) is str or (type(key) is int and abs(key) < 1 << 63)


def _is_pickle(value: Any) -> bool:
    """Return True for bytes that look like a pickle.

    Such bytes must not be stored as plain data: a cache whose serializer is pickle would unpickle
    them.
    """
    return type(value) is bytes and value[:1] == pickle.PROTO and value[-1:] == pickle.STOP
