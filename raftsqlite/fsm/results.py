"""Stores the results of commands, so that `ExactlyOnce` can answer a retry after a restart."""

from __future__ import annotations

import sqlite3
from typing import Any

from raft.encoding.results import Raised, decode_result, pack_answer
from raft.encoding.values import dump_value, load_value
from raft.errors import FSMError, ProtocolError
from raftsqlite.fsm.schema import TAG

_SCALARS = {type(None), bool, int, float, str, bytes}
_MAX_ROW_BYTES = 1 << 20  # a row is closed when its results exceed this size
_MAX_RESULT_BYTES = 1 << 28  # well below SQLite's limit for a row


def pack_value(value: Any) -> bytes:
    """Encode what a command returned. Raise `TypeError` if it cannot be stored and read back."""
    try:
        packed = pack_answer(value)
        if len(packed) > _MAX_RESULT_BYTES:
            raise ValueError(f"it has more than {_MAX_RESULT_BYTES} bytes")
        if type(value) not in _SCALARS:
            decode_result(packed)
            _reject_rows(value)
    except (ValueError, ProtocolError) as error:
        raise TypeError(
            f"the command was rolled back, because its result, a {type(value).__name__}, cannot be"
            " stored. Return plain data, such as table.last_pk, list(rows) or dict(row)"
        ) from error
    return packed


def _reject_rows(value: Any) -> None:
    """Raise `ValueError` for a `sqlite3.Row`, which a retry would get without its column names."""
    if isinstance(value, sqlite3.Row):
        raise ValueError("it contains a sqlite3.Row")
    if isinstance(value, dict | list | tuple):
        items = value.values() if isinstance(value, dict) else value
        if not _SCALARS.issuperset(map(type, items)):
            for item in items:
                _reject_rows(item)


def pack_failure(error: BaseException) -> tuple[Raised, bytes]:
    """Return the result of a command that raised `error`, and its encoding."""
    try:
        return Raised(error), pack_answer(Raised(error))
    except Exception:  # noqa: BLE001 - `__str__` is user code, and its text may not be encodable
        return pack_failure(FSMError(f"{type(error).__name__}, whose message cannot be stored"))


class StoredResults:
    """The table `_raft_results`. A row holds many results, to save a statement for each command."""

    def __init__(self) -> None:
        self._last_read: dict[int, bytes] = {}  # the node asks for results in the order of the log

    def store(self, cursor: sqlite3.Cursor, results: dict[int, bytes]) -> None:
        """Add encoded results, which are keyed by ascending log indexes."""
        row, size, last = {}, 0, max(results, default=0)
        for index, packed in results.items():
            row[index] = packed
            size += len(packed)
            if size > _MAX_ROW_BYTES or index == last:
                insert = f"REPLACE INTO _raft_results VALUES (?, ?) -- {TAG}"
                cursor.execute(insert, (index, dump_value(list(row.items()))))
                row, size = {}, 0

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
        query = f"SELECT results FROM _raft_results WHERE idx > ? ORDER BY idx LIMIT 1 -- {TAG}"
        for (row,) in cursor.execute(query, (index,)).fetchall():
            self.store(cursor, {at: packed for at, packed in load_value(row) if at > index})
        cursor.execute(f"DELETE FROM _raft_results WHERE idx <= ? -- {TAG}", (index,))
        self._last_read = {}
