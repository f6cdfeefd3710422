"""Loads the output of the sqlite3 shell's `.dump` into a plain database, for an import."""

import codecs
import os
import re
import shlex
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

from raft.util import system
from raftsqlite.fsm.scripts import COMMENTS, parse_pragma, split_script
from raftsqlite.plain import find_verb

START_BYTES = 4096  # enough for `is_dump`
_BLOCK_BYTES = 1 << 18
# The limits of one statement. It takes about 4 bytes of memory per character, and 400 per value.
_MAX_LENGTH = 500_000_000
_MAX_VALUES = 5_000_000
# None of these can name a file. Other pragmas are skipped, and other statements are refused.
_VERBS = "analyze", "begin", "commit", "create", "delete", "drop", "end", "insert", "update"
_OTHER_VERBS = ".", "alter", "attach", "pragma", "replace", "savepoint", "select"  # for `is_dump`
_PRAGMAS = "application_id", "user_version", "writable_schema"
_SHELL_ERROR = re.compile(r"\s*/\*{4,} (CORRUPTION )?ERROR")
# This build of SQLite may lack these statistics, and a dump may clear a table that it lacks.
_OPTIONAL = re.compile(r'\s*(INSERT INTO "?sqlite_stat[2-4]|DELETE FROM "?sqlite_sequence)\b')
_INFINITY = re.compile(r"""('[^']*'|"[^"]*")|(?<=[(,-])Inf(?=[,)])""")  # as 3.53 writes it
_ESCAPE = re.compile(r"\\(?:\\|u([0-9a-fA-F]{4}))")
# Matches comments, quoted names and texts. Only the group can be a text.
_QUOTED = re.compile(rf"""{COMMENTS.pattern}|`[^`]*`?|\[[^]]*]?|('[^']*'?|"[^"]*"?)""", re.DOTALL)
_DUMP_AGAIN = "Copy or dump it again, or import the database itself"
_POWERSHELL_WARNING = (
    "the dump is UTF-16. If PowerShell's `>` wrote it, that may have garbled its non-ASCII"
    " characters. Check them, or write the dump with the shell's `.output FILE`"
)


class RefusalError(ValueError):
    """The reason why a dump or an intact database cannot be imported, and the remedy."""


def is_dump(start: bytes) -> bool:
    """Return True if a file that begins with `start` is SQL."""
    text = start.decode(_encoding(start), "replace").lstrip()
    return text.startswith(("--", "/*")) or find_verb(text) in (*_VERBS, *_OTHER_VERBS)


def _encoding(start: bytes) -> str:
    return "utf-16" if start[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE) else "utf-8-sig"


def advise_shell(start: bytes, name: str) -> str:
    """Return the advice for a dump that begins with `start`, and that `load_dump` cannot run."""
    command = f"sqlite3 new.db < {shlex.quote(name)}"
    if _encoding(start) == "utf-16":
        command = f"iconv -f UTF-16 -t UTF-8 < {shlex.quote(name)} | sqlite3 new.db"
    return (
        f"If you trust the dump, load it into a new file with `{command}`, and import new.db."
        " Check that file first: the shell skips each statement for which it reports an error, and"
        " can turn CR LF in a text into LF"
    )


class LineEnds:
    """Finds out whether a CR LF in a script's texts is data, or only the file's line end.

    A conversion to Windows line ends leaves no bare LF, not even inside a text.
    """

    def __init__(self) -> None:
        self._has_bare_lf = self._has_crlf_between_statements = self._has_crlf_in_text = False

    def observe(self, sql: str) -> None:
        """Take note of each part that `split_script` yields."""
        crlf_count = sql.count("\r\n")
        self._has_bare_lf |= sql.count("\n") > crlf_count
        if crlf_count:
            inner_count = sql.strip().count("\r\n")
            self._has_crlf_between_statements |= crlf_count > inner_count
            if inner_count and not self._has_crlf_in_text:
                self._has_crlf_in_text = any("\r\n" in text for text in _QUOTED.findall(sql))

    def convert(self, sql: str) -> str:
        """Undo a conversion to Windows line ends. Call this after observing the whole script."""
        is_converted = self._has_crlf_between_statements and not self._has_bare_lf
        return sql.replace("\r\n", "\n") if is_converted else sql

    def warnings(self) -> list[str]:
        """Return a warning if the texts can be read in two ways."""
        if not (self._has_crlf_between_statements and self._has_crlf_in_text):
            return []
        if self._has_bare_lf:
            return [
                "the SQL has both Unix and Windows line ends, so each CR LF inside a text is kept."
                " If those should be LF, convert the file to Unix line ends"
            ]
        return [
            "the SQL has Windows line ends, so each CR LF inside a text is read as LF. If a text"
            " needs its CR, write char(13), or import the database instead of its dump"
        ]


def load_dump(file: BinaryIO, path: Path, progress: Callable[[int, int], None]) -> list[str]:
    """Run a dump on the new file `path`, and return warnings.

    Memory use depends only on the longest statement. After a `ValueError` other than
    `RefusalError`, or a `sqlite3.Error`, the shell may still be able to load the dump.
    """
    line_ends, encoding = _check_dump(file), _encoding(system.pread(file.fileno(), 2, 0))
    size, may_be_garbled = file.seek(0, os.SEEK_END), False
    with closing(sqlite3.Connection(path, isolation_level=None, cached_statements=0)) as db:
        db.executescript("PRAGMA journal_mode=OFF; PRAGMA synchronous=OFF; PRAGMA foreign_keys=OFF")
        db.set_progress_handler(lambda: None, 100_000)  # lets signal handlers run
        db.create_function("fts3_tokenizer", 2, None)  # it takes a memory address
        if sqlite3.sqlite_version_info < (3, 50):
            db.create_function("unistr", 1, _unistr)
        for sql in _read_statements(file, "strict", lambda done: progress(done, size)):
            if (verb := find_verb(sql)) in _VERBS or parse_pragma(sql)[0] in _PRAGMAS:
                _execute(db, line_ends.convert(sql))
            elif verb not in ("pragma", ";", ""):
                raise ValueError(f"an import does not run {sql.strip()[:60]!r} from a dump")
            may_be_garbled |= encoding == "utf-16" and not sql.isascii()
    return line_ends.warnings() + [_POWERSHELL_WARNING] * may_be_garbled


def _check_dump(file: BinaryIO) -> LineEnds:
    """Refuse an incomplete dump before any other error can send the user to the shell with it."""
    line_ends, last_boundary, sql = LineEnds(), "", ""
    for sql in _read_statements(file, "replace", lambda _: None):
        if (verb := find_verb(sql)) == "rollback" or _SHELL_ERROR.match(sql):
            raise RefusalError(
                "the dump reports errors, so it may lack rows. Dump an intact copy of its database"
            )
        if verb in ("begin", "commit", "end"):
            last_boundary = verb
        line_ends.observe(sql)
    # Only a COMMIT or a dot command of the shell may lack its semicolon.
    if last_boundary == "begin" or find_verb(sql) not in ("", "commit", "end", "."):
        raise RefusalError(f"the dump ends inside a statement or before its COMMIT. {_DUMP_AGAIN}")
    if not last_boundary:
        raise ValueError("the dump has no COMMIT, so make sure that its end is not missing")
    return line_ends


def _read_statements(file: BinaryIO, errors: str, progress: Callable[[int], None]) -> Iterator[str]:
    """Like `split_script`, but for a file. `errors` is as in `bytes.decode`."""
    decoder = codecs.getincrementaldecoder(_encoding(system.pread(file.fileno(), 2, 0)))(errors)
    file.seek(0)
    rest = ""
    # Doubling keeps the time linear.
    while block := file.read(max(_BLOCK_BYTES, min(len(rest), _MAX_LENGTH - len(rest)))):
        try:
            text = decoder.decode(block)
        except UnicodeDecodeError as error:
            context = error.object[max(error.start - 20, 0) : error.end + 20]
            raise ValueError(
                f"the dump is not {error.encoding.upper()} in {context!r}. If it was saved in"
                " another encoding, convert it to UTF-8. The shell would keep these bytes unchanged"
            ) from None
        if "\0" in text:  # the shell would silently skip the rest of the line
            raise RefusalError(f"the dump is damaged: it has a null character. {_DUMP_AGAIN}")
        *statements, rest = split_script(rest + text)
        for sql in (*statements, rest):
            if len(sql) > _MAX_VALUES:  # a shorter one is within both limits
                _check_size(sql)
        yield from statements
        progress(file.tell())
    yield rest


def _check_size(sql: str) -> None:
    if len(sql) > _MAX_LENGTH:
        excess = f"{_MAX_LENGTH:,} characters"
    elif sql.count(",") > _MAX_VALUES and _QUOTED.sub("", sql).count(",") > _MAX_VALUES:
        excess = f"{_MAX_VALUES:,} values"
    else:
        return
    raise ValueError(f"a statement of the dump has over {excess} ({sql[:200].strip()[:60]!r})")


def _execute(db: sqlite3.Connection, sql: str) -> None:
    try:
        db.execute(sql)
    except sqlite3.Error as error:
        if str(error) == "no such column: Inf":
            db.execute(_INFINITY.sub(lambda found: found[1] or "9e999", sql))
        elif str(error) == "no such table: sqlite_sequence" and find_verb(sql) == "insert":
            # rqlite can write the counters before their tables, and the shell would lose them.
            db.execute("CREATE TABLE _raft_counter (id INTEGER PRIMARY KEY AUTOINCREMENT)")
            db.execute("DROP TABLE _raft_counter")
            db.execute(sql)
        elif not (_OPTIONAL.match(sql) and str(error).startswith("no such table")):
            error.args = (f"{error} (in {sql.strip()[:60]!r})",)
            raise


def _unistr(text: str) -> str:
    """Decode the escapes that the shell writes from 3.50 on."""
    return _ESCAPE.sub(lambda found: chr(int(found[1], 16)) if found[1] else "\\", text)
