"""Hashes the schema and the rows of a state on a background thread, for `raft compare`.

The layout of pages and of full-text indexes may differ between equal states, so it is left out.

So are the tables `sqlite_stat*` and an R-tree's float coordinates. A command's number of changed
rows is compared like its result, but only a digest finds a changed value that shows in no result.
"""

import re
from concurrent.futures import Future
from contextlib import closing
from hashlib import blake2b
from pathlib import Path

from raft.encoding.values import dump_value, row_encoder
from raft.errors import RaftShutdownError
from raft.runtime import THREADS
from raftsqlite.fsm.checks import has_rowid
from raftsqlite.fsm.handles import open_view
from raftsqlite.fsm.schema import OWN_TABLES, RULES, quote, read_value

_DIGEST_BYTES = 16
_STOP_TIMEOUT = 10.0  # seconds
_CHUNK_BYTES = 1 << 14  # of the rows that are hashed before a fork or a stop gets its turn
_FTS_MODULE = re.compile(r"\busing\s+\W?fts([345])\b", re.IGNORECASE)
_RTREE_MODULE = re.compile(r"\busing\s+\W?(rtree|rtree_i32|geopoly)\b", re.IGNORECASE)
_PORTABLE_RULES = 2  # these leave out what depends on the version of SQLite
_FTS_LAYOUT_TABLES = {"3": ("segdir", "segments", "stat"), "5": ("data", "idx")}
_FTS_LAYOUT_TABLES["4"] = _FTS_LAYOUT_TABLES["3"]


class DigestJob:
    """Computes the digest of the state as it is at construction, and completes `future`."""

    def __init__(self, path: Path) -> None:
        self.future: Future[bytes] = Future()
        self.future.set_running_or_notify_cancel()
        self._is_stopping = False
        self._view = open_view(path)
        try:
            self._thread = THREADS.spawn("raft-sqlite-digest", self._run)
        except RuntimeError:
            self._view.close()
            raise

    def stop(self) -> None:
        """End the thread. An incomplete `future` fails with `RaftShutdownError`."""
        self._is_stopping = True
        if self._thread is not THREADS.current():
            self._thread.join(_STOP_TIMEOUT)

    def _run(self) -> None:
        try:
            with closing(self._view):
                digest = self._hash_state()
        except Exception as error:  # noqa: BLE001 - the root of a thread
            self.future.set_exception(error)
        else:
            self.future.set_result(digest)

    def _hash_state(self) -> bytes:
        with self._view.lock:
            objects = self._view.cursor.execute(
                "SELECT type, name, sql, rootpage > 0 FROM sqlite_master ORDER BY type, name"
            ).fetchall()
            if version := self._view.cursor.execute("PRAGMA user_version").fetchall()[0][0]:
                objects.append(("pragma", "user_version", version))
            if is_portable := (read_value(self._view.cursor, RULES) or 0) >= _PORTABLE_RULES:
                objects = [row for row in objects if not row[1].startswith("sqlite_stat")]
            queries = self._plan_queries([r[1:] for r in objects if r[0] == "table"], is_portable)
            # Text need not be valid UTF-8. Latin-1 decodes any bytes, and keeps them apart.
            self._view.connection.text_factory = lambda data: data.decode("latin-1")
        total = blake2b(digest_size=_DIGEST_BYTES)
        total.update(dump_value([row[:3] for row in objects if row[1] not in OWN_TABLES]))
        for name, query in queries.items():
            total.update(dump_value([name, self._hash_rows(query)]))
        return total.digest()

    def _plan_queries(
        self, tables: list[tuple[str, str, bool]], is_portable: bool
    ) -> dict[str, str]:
        """Return a query for the content of each table.

        A virtual table keeps its content in ordinary tables. The terms of a full-text index are
        read in place of the tables that hold its segments.
        """
        cursor, queries, skipped = self._view.cursor, {}, set(OWN_TABLES)
        for name, sql, is_ordinary in tables:  # a virtual table sorts before its own tables
            if is_ordinary and name not in skipped:
                columns = cursor.execute(
                    "SELECT name FROM pragma_table_info(?)", (name,)
                ).fetchall()
                selected = ["_rowid_"] * has_rowid(cursor, name) + [quote(c) for (c,) in columns]
                queries[name] = f"SELECT {', '.join(selected)} FROM main.{quote(name)}"
            elif not is_ordinary and (module := _FTS_MODULE.search(sql)):
                skipped.update(f"{name}_{ending}" for ending in _FTS_LAYOUT_TABLES[module[1]])
                terms = f"temp.raft_terms_{len(queries)}"
                source = (
                    "fts5vocab(main, {}, instance)" if module[1] == "5" else "fts4aux(main, {})"
                )
                cursor.execute(f"CREATE VIRTUAL TABLE {terms} USING {source.format(quote(name))}")
                queries[name] = f"SELECT * FROM {terms}"
            elif is_portable and not is_ordinary and _RTREE_MODULE.search(sql):
                skipped.update(f"{name}_{ending}" for ending in ("node", "parent", "rowid"))
                # Versions round a float coordinate differently, and a hash has no tolerance.
                exact = "SELECT name FROM pragma_table_info(?) WHERE type != 'REAL'"
                selected = ["_rowid_", *(quote(c) for (c,) in cursor.execute(exact, (name,)))]
                queries[name] = f"SELECT {', '.join(selected)} FROM main.{quote(name)}"
        return queries

    def _hash_rows(self, query: str) -> int:
        """Return the sum of the rows' hashes, which does not depend on their order."""
        view, total, encode = self._view, 0, row_encoder()
        with view.lock:
            view.cursor.execute(query)
        while not self._is_stopping:
            size = 0
            with view.lock:
                for row in map(encode, view.cursor):
                    total += int.from_bytes(blake2b(row, digest_size=_DIGEST_BYTES).digest())
                    size += len(row)
                    if size > _CHUNK_BYTES:
                        break
                else:
                    return total
        raise RaftShutdownError("the state machine was closed before its digest was complete")
