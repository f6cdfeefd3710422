"""Stores the results of commands, so that `ExactlyOnce` can answer a retry after a restart."""

import sqlite3
from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Any

from raft.encoding.results import Raised, decode_result, dump_result
from raft.encoding.values import dump_value, load_value
from raft.errors import FSMError, ProtocolError
from raft.sessions import parse_retry_fields
from raft.types import Log
from raftsqlite.fsm.schema import TAG

_SCALARS = {type(None), bool, int, float, str, bytes}
_MAX_ROW_BYTES = 1 << 20  # a row is closed when its results exceed this size
_MAX_RESULT_BYTES = 1 << 28  # well below SQLite's limit for a row
_SMALL_RESULT_BYTES = 16  # deleting such results early would cost more than it saves
_MAX_WAITING = 10_000  # results that are tracked for one session
_SWEEP_BYTES, _SWEEP_ROWS = 1 << 18, 256  # received results are deleted when they exceed either


def pack_value(value: Any) -> bytes:
    """Encode what a command returned. Raise `TypeError` if it cannot be stored and read back."""
    try:
        packed = dump_result(value)
        if len(packed) > _MAX_RESULT_BYTES:
            raise ValueError(f"it has more than {_MAX_RESULT_BYTES} bytes")
        if type(value) not in _SCALARS:
            decode_result(packed)
            _reject_rows(value)
    except (ValueError, ProtocolError) as error:
        raise TypeError(
            f"the command was rolled back, because its result, a {type(value).__name__}, cannot be"
            " stored. Return plain data, such as table.last_pk, list(rows) or dict(row). The keys"
            " of a dict and the members of a set must be strings, bytes or 64-bit numbers"
        ) from error
    return packed


def _reject_rows(value: Any) -> None:
    """Raise `ValueError` for a `sqlite3.Row`, which a retry would get without its column names."""
    if isinstance(value, sqlite3.Row):
        raise ValueError("it contains a sqlite3.Row")
    if isinstance(value, (dict, list, tuple)):
        items = value.values() if isinstance(value, dict) else value
        if not _SCALARS.issuperset(map(type, items)):
            for item in items:
                _reject_rows(item)


def pack_failure(error: BaseException) -> tuple[Raised, bytes]:
    """Return the result of a command that raised `error`, and its encoding."""
    try:
        return Raised(error), dump_result(Raised(error))
    except Exception:  # noqa: BLE001 - `__str__` is user code, and its text may not be encodable
        return pack_failure(FSMError(f"{type(error).__name__}, whose message cannot be stored"))


class StoredResults:
    """The table `_raft_results`. A row holds many results, to save a statement for each command.

    A result is deleted soon after a later command of its session shows that the caller has it. The
    others, such as tiny ones and those with an operation id, stay until a snapshot covers them. So
    do the results that this object forgets in a restart or a rollback.
    """

    def __init__(self, cursor: sqlite3.Cursor) -> None:
        self._last_read: dict[int, bytes] = {}  # the node asks for results in the order of the log
        # By session, the number, index, row and size of each result that its caller may still need.
        self._waiting: dict[bytes, deque[tuple[int, int, int, int]]]
        self._waiting = defaultdict(lambda: deque(maxlen=_MAX_WAITING))
        self._received: dict[int, set[int]] = defaultdict(set)  # the indexes to delete, by row
        self._received_bytes = 0
        self.size = self._measure(cursor)  # approximate bytes in the table; any thread may read it

    def store(self, cursor: sqlite3.Cursor, results: Sequence[tuple[Log, bytes]]) -> None:
        """Add encoded results, in the order of the log."""
        first = size = 0
        for end, (log, packed) in enumerate(results, 1):
            size += len(packed)
            if size > _MAX_ROW_BYTES or end == len(results):
                row = results[first:end]
                self._write(cursor, log.index, [(each.index, data) for each, data in row])
                if size > _SMALL_RESULT_BYTES * len(row) or self._waiting:
                    self._track(log.index, row)
                first, size = end, 0
        if self._received_bytes > _SWEEP_BYTES or len(self._received) > _SWEEP_ROWS:
            self._sweep(cursor)

    def _write(self, cursor: sqlite3.Cursor, row: int, results: list[Any]) -> None:
        if results:
            data = dump_value(results)
            cursor.execute(f"REPLACE INTO _raft_results VALUES (?, ?) -- {TAG}", (row, data))
            self.size += len(data)

    def _track(self, row: int, results: Sequence[tuple[Log, bytes]]) -> None:
        for log, packed in results:
            session, number, needed_from, has_id = parse_retry_fields(log.extensions)
            waiting = self._waiting[session]
            while waiting and waiting[0][0] < needed_from:
                _, index, its_row, size = waiting.popleft()
                self._received[its_row].add(index)
                self._received_bytes += size
            if session and not has_id:
                waiting.append((number, log.index, row, len(packed)))

    def _sweep(self, cursor: sqlite3.Cursor) -> None:
        """Delete the results that their callers have received."""
        where = f"WHERE idx IN ({','.join(map(str, self._received))}) -- {TAG}"
        kept = {}
        for row, data in cursor.execute(f"SELECT idx, results FROM _raft_results {where}"):
            kept[row] = [each for each in load_value(data) if each[0] not in self._received[row]]
            self.size -= len(data)
        cursor.execute(f"DELETE FROM _raft_results {where}")
        for row, results in kept.items():
            self._write(cursor, row, results)
        self._received.clear()
        self._received_bytes = 0

    def load(self, cursor: sqlite3.Cursor, index: int) -> Any:
        """Return the result of the command at `index`. Raise `KeyError` if it is not stored."""
        if index not in self._last_read:
            query = (
                f"SELECT results FROM _raft_results WHERE idx >= ? ORDER BY idx LIMIT 1 -- {TAG}"
            )
            rows = cursor.execute(query, (index,)).fetchall()
            self._last_read = dict(load_value(rows[0][0])) if rows else {}
        try:
            return decode_result(self._last_read[index])
        except ProtocolError:  # an exception with attributes that can be encoded, but not decoded
            raise KeyError(index) from None

    def discard(self, cursor: sqlite3.Cursor, index: int) -> None:
        """Delete the results up to `index`. Must be called in a transaction."""
        self._sweep(cursor)
        query = (
            f"SELECT idx, results FROM _raft_results WHERE idx > ? ORDER BY idx LIMIT 1 -- {TAG}"
        )
        for row, data in cursor.execute(query, (index,)).fetchall():
            self._write(cursor, row, [each for each in load_value(data) if each[0] > index])
        cursor.execute(f"DELETE FROM _raft_results WHERE idx <= ? -- {TAG}", (index,))
        for session, waiting in list(self._waiting.items()):
            if not waiting or waiting[-1][1] <= index:
                del self._waiting[session]
        self._last_read, self.size = {}, self._measure(cursor)

    def _measure(self, cursor: sqlite3.Cursor) -> int:
        query = f"SELECT total(length(results)) FROM _raft_results -- {TAG}"
        return int(cursor.execute(query).fetchall()[0][0])
