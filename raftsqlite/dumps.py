"""Loads the output of the sqlite3 shell's `.dump` into a plain database, for an import."""

from __future__ import annotations

import codecs
import os
import re
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

from raftsqlite.fsm.scripts import parse_pragma, split_script
from raftsqlite.plain import find_verb

START_BYTES = 4096  # enough for `is_dump`
_BLOCK_BYTES = 1 << 18
# None of these can name a file. Other pragmas are skipped, and other statements are refused.
_VERBS = "analyze", "begin", "commit", "create", "delete", "drop", "end", "insert", "update"
_PRAGMAS = "application_id", "user_version", "writable_schema"
_SHELL_ERROR = re.compile(r"\s*/\*{4,} (CORRUPTION )?ERROR")
# This build of SQLite may lack these statistics, and a dump may clear a table that it lacks.
_OPTIONAL = re.compile(r'\s*(INSERT INTO "?sqlite_stat[2-4]|DELETE FROM "?sqlite_sequence)\b')
_INFINITY = re.compile(r"""('[^']*'|"[^"]*")|(?<=[(,-])Inf(?=[,)])""")  # as 3.53 writes it
_ESCAPE = re.compile(r"\\(?:\\|u([0-9a-fA-F]{4}))")


class RefusalError(ValueError):
    """The reason why a dump or an intact database cannot be imported, and the remedy."""


def is_dump(start: bytes) -> bool:
    """Return True if a file that begins with `start` is SQL."""
    return find_verb(start.decode(_encoding(start), "replace")) in ("pragma", *_VERBS)


def _encoding(start: bytes) -> str:
    return "utf-16" if start[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE) else "utf-8-sig"


def load_dump(file: BinaryIO, path: Path, progress: Callable[[int, int], None]) -> None:
    """Run a dump on the new file `path`. Memory use depends only on its longest statement."""
    with closing(sqlite3.connect(path, isolation_level=None, cached_statements=0)) as db:
        db.executescript("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA foreign_keys=OFF")
        db.set_progress_handler(lambda: None, 100_000)  # lets signal handlers run
        db.create_function("fts3_tokenizer", 2, None)  # it takes a memory address
        if sqlite3.sqlite_version_info < (3, 50):
            db.create_function("unistr", 1, _unistr)
        is_committed = False
        for sql in _read_statements(file, progress):
            if (verb := find_verb(sql)) == "rollback" or _SHELL_ERROR.match(sql):
                raise RefusalError("the dump reports errors. Salvage its source with `.recover`")
            if verb in _VERBS or parse_pragma(sql)[0] in _PRAGMAS:
                _execute(db, sql)
            elif verb not in ("pragma", ";"):
                raise RefusalError(f"a dump cannot contain {sql.strip()[:60]!r}. Remove it")
            is_committed |= verb in ("commit", "end")
        if db.in_transaction or not is_committed:
            raise RefusalError(
                "the dump does not end with COMMIT. Run `.dump` again. If another tool wrote it,"
                " and it is complete, put it between BEGIN; and COMMIT;"
            )


def _read_statements(file: BinaryIO, progress: Callable[[int, int], None]) -> Iterator[str]:
    total, rest = file.seek(0, os.SEEK_END), ""
    decoder = codecs.getincrementaldecoder(_encoding(os.pread(file.fileno(), 2, 0)))()
    file.seek(0)
    while block := file.read(max(_BLOCK_BYTES, len(rest))):  # doubling keeps the time linear
        try:
            *statements, rest = split_script(rest + decoder.decode(block))
        except ValueError as error:
            raise RefusalError(f"the dump is not text: {error}. Import its database") from None
        yield from statements
        progress(file.tell(), total)
    if find_verb(rest):
        raise RefusalError("the dump ends inside a statement. Run `.dump` again")


def _execute(db: sqlite3.Connection, sql: str) -> None:
    try:
        db.execute(sql)
    except sqlite3.Error as error:
        if str(error) == "no such column: Inf":
            db.execute(_INFINITY.sub(lambda found: found[1] or "9e999", sql))
        elif not (_OPTIONAL.match(sql) and str(error).startswith("no such table")):
            error.args = (f"{error} (in {sql.strip()[:60]!r})",)
            raise


def _unistr(text: str) -> str:
    """Decode the escapes that the shell writes from 3.50 on."""
    return _ESCAPE.sub(lambda found: chr(int(found[1], 16)) if found[1] else "\\", text)
