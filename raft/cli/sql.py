"""The `raft sql` subcommand, which queries this host's copy of a `SQLiteFSM`, or sends it writes.

Every statement is first tried on the read-only copy, so SQLite itself tells queries from writes.
"""

import argparse
import codecs
import json
import re
import sqlite3
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import NamedTuple

import raftsqlite
from raft.cli import arguments as types
from raft.cli.admin import CommandResult, UsageError
from raft.cli.output import dump_json, escape_formulas
from raft.cli.progress import StatusLine
from raft.client import RaftClient
from raft.config import MIB
from raft.errors import CommandTooLargeError, NotLeaderError, RaftError, StoreError
from raft.types import MAX_COMMAND_BYTES, one_line
from raft.util.files import read_limited
from raftsqlite.dumps import LineEnds
from raftsqlite.fsm.authorizer import is_ignored
from raftsqlite.fsm.scripts import parse_pragma, split_script
from raftsqlite.plain import Statement, Value, execute_sql, find_verb, parse_statements

_MAX_INPUT_BYTES = 2 * MAX_COMMAND_BYTES  # UTF-16 takes up to twice the bytes of its command
_SIZE_ADVICE = "Split the SQL, or import a dump with `raft restore`"
_SAMPLE_ROWS = 200  # the first rows of a table, which determine the widths of its columns
_MAX_COLUMN_WIDTH = 60  # a longer value is printed in full, and shifts the rest of its row
_STEPS_BETWEEN_SIGNAL_CHECKS = 100_000
# Control characters other than tabs and line ends, and those that reverse the direction of text.
_CONTROLS = re.compile(r"[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]|\r(?!\n)")


class _Table(NamedTuple):
    columns: Sequence[str]
    rows: Iterable[Sequence[Value]]


def add_sql_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `raft sql`."""
    source, values = parser.add_mutually_exclusive_group(), parser.add_mutually_exclusive_group()
    text = "one or more statements, which form one transaction (default: standard input)"
    source.add_argument("sql", nargs="?", metavar="SQL", help=text)
    source.add_argument("--file", type=types.file, help="read the statements from this file")
    text = "text for the next ? in the statement; can be repeated"
    values.add_argument("-p", "--param", action="append", metavar="TEXT", help=text)
    text = 'parameters as JSON: [17, null] for ?, {"id": 17} for :id, or a list of these'
    values.add_argument("--params", type=_parse_json, metavar="JSON", help=text)
    parser.add_argument("--csv", action="store_true", help="print rows as CSV")
    text = "query without waiting for the leader; the latest writes may be missing"
    parser.add_argument("--stale", action="store_true", help=text)
    text = "query this data directory, whose node may be down; implies --stale"
    parser.add_argument("--folder", type=types.folder, help=text)
    text = "seconds to wait for the leader, and for a write (default: %(default)s)"
    parser.add_argument("--timeout", type=types.seconds, default=30.0, help=text)
    text = "apply the write only once, however often it is sent with this id"
    parser.add_argument("--operation-id", type=types.name, metavar="ID", help=text)


def _parse_json(text: str) -> object:
    try:
        if isinstance(found := json.loads(text), list | dict):
            return found
    except ValueError, RecursionError:
        pass
    raise argparse.ArgumentTypeError(f"expected a JSON list or object, not {text!r:.100}")


def sql(client: RaftClient | None, options: argparse.Namespace) -> CommandResult:
    """Query the replicated SQLite database, or write to it.

    `client` is None with `--folder`.
    """
    if options.csv and options.json:
        raise UsageError("--csv and --json are mutually exclusive")
    try:
        statements = parse_statements(_read_script(options), options.param or options.params)
    except (TypeError, OverflowError) as error:
        raise UsageError(str(error)) from None
    if not statements:
        raise UsageError('there is no statement: try raft sql "select name from sqlite_master"')
    try:
        return _run(client, statements, options)
    except sqlite3.Error as error:
        raise RaftError(f"the SQL failed, and nothing was changed: {error}") from None
    except CommandTooLargeError as error:
        raise RaftError(f"{error}. {_SIZE_ADVICE}") from None


def _read_script(options: argparse.Namespace) -> str:
    if options.sql not in (None, "-"):
        return str(options.sql)
    if options.file not in (None, "-"):
        with Path(options.file).open("rb") as file:
            data = read_limited(file, _MAX_INPUT_BYTES)
    elif sys.stdin is None or (sys.stdin.isatty() and "-" not in (options.sql, options.file)):
        raise UsageError("give the SQL as an argument, with --file, or on standard input")
    else:
        data = read_limited(sys.stdin.buffer, _MAX_INPUT_BYTES)
    if data is None:
        raise RaftError(f"the input is larger than {_MAX_INPUT_BYTES // MIB} MiB. {_SIZE_ADVICE}")
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))  # as PowerShell writes
    if data.startswith(b"SQLite format 3\0"):
        raise RaftError("the input is a database, not SQL. Import it with `raft restore FILE`")
    try:
        script = data.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise RaftError(f"line {line} of the SQL is not UTF-8. Save the file as UTF-8") from None
    if "\0" in script:
        raise RaftError("the SQL contains a null character. Save the file as UTF-8")
    line_ends = LineEnds()
    for statement in split_script(script):
        line_ends.observe(statement)
    for warning in line_ends.warnings():
        StatusLine().warn(warning)
    return line_ends.convert(script)


def _run(
    client: RaftClient | None, statements: list[Statement], options: argparse.Namespace
) -> CommandResult:
    folder, machine = (options.folder, "") if client is None else _prepare(client, options)
    may_write = machine == "plain" and not options.stale
    if client is not None and may_write and options.operation_id:
        return _write(client, statements, options)  # a repeated CREATE would fail on the copy
    with ExitStack() as stack:
        try:
            connection = stack.enter_context(raftsqlite.reading(folder)).conn
        except StoreError as error:
            if error.__cause__ or not may_write:  # without a cause, there is no state yet
                raise
        else:
            stack.enter_context(_interruptible(connection))
            if tables := _start_queries(connection, statements):
                _print_tables(tables, options)
                return CommandResult("")
    if client is None or options.stale:
        raise RaftError("--stale and --folder allow only queries. Omit them to write")
    if not may_write:
        raise RaftError(
            "this database allows only queries here, because its application has its own commands."
            " Write through the application. Only raftsqlite:sql_machine accepts SQL writes"
        )
    return _write(client, statements, options)


def _prepare(client: RaftClient, options: argparse.Namespace) -> tuple[str, str]:
    """Wait until the node's copy is current. Return its folder, and the kind of its machine."""
    stats = client.stats()
    if not (stats.get("sqlite_machine") and stats.get("folder")):
        raise RaftError(
            "the node reports no SQLite database. If it runs a SQLiteFSM, give its data directory"
            " with --folder. For a new database, run `raft serve raftsqlite:sql_machine`"
        )
    try:
        if not options.stale:
            client.read_barrier(options.timeout).result(options.timeout)
    except NotLeaderError, TimeoutError:
        raise RaftError(
            f"this host's copy was not confirmed as current within {options.timeout:g} s, so"
            " nothing was run. Add --stale to query it anyway, or run `raft doctor`"
        ) from None
    return stats["folder"], stats["sqlite_machine"]


@contextmanager
def _interruptible(connection: sqlite3.Connection) -> Iterator[None]:
    """Let a signal end a long query. Its handler runs only when SQLite calls Python code."""
    raised: list[KeyboardInterrupt] = []

    # `sqlite3` discards a callback's exception. Only a generator is inside `try` from its start.
    def check_signals() -> Iterator[bool]:
        try:
            while True:
                yield False
        except KeyboardInterrupt as error:
            raised.append(error)
            yield True

    checks = check_signals()
    next(checks)
    connection.set_progress_handler(checks.__next__, _STEPS_BETWEEN_SIGNAL_CHECKS)
    try:
        yield
    finally:
        if raised:
            raise raised[0]


def _start_queries(connection: sqlite3.Connection, statements: list[Statement]) -> list[_Table]:
    """Run each statement up to its first row. Return no tables unless all of them are queries."""
    connection.execute("PRAGMA query_only = ON")  # which also covers temporary tables
    connection.text_factory = lambda data: data.decode(errors="backslashreplace")
    tables = []
    for number, (text, bindings) in enumerate(statements, 1):
        if is_ignored(*parse_pragma(text)):
            continue
        if find_verb(text) == "vacuum":  # SQLite would only object to the view's transaction
            return []
        try:
            cursors = [connection.execute(text, binding) for binding in bindings]
        except sqlite3.Error as error:
            code = getattr(error, "sqlite_errorcode", None)
            if code in (sqlite3.SQLITE_READONLY, sqlite3.SQLITE_AUTH):
                return []
            raise sqlite3.Error(f"{error} (in statement {number}: {text[:60]!r})") from None
        if not (cursors and cursors[0].description):  # such as a pragma that changes a setting
            return []
        tables.append(_Table([each[0] for each in cursors[0].description], chain(*cursors)))
    return tables


def _write(
    client: RaftClient, statements: list[Statement], options: argparse.Namespace
) -> CommandResult:
    results = execute_sql(
        client, statements, timeout=options.timeout, operation_id=options.operation_id
    )
    if tables := [_Table(each.columns, each.rows) for each in results if each.columns]:
        _print_tables(tables, options)
        return CommandResult("")
    changes = sum(each.changes for each in results)
    rowids = [each.last_rowid for each in results if each.last_rowid is not None]
    text = "" if options.csv else f"{changes} {'row' if changes == 1 else 'rows'} changed"
    return CommandResult(text, {"changes": changes, "last_rowid": rowids[-1] if rowids else None})


# ---- output ----


def _print_tables(tables: list[_Table], options: argparse.Namespace) -> None:
    to_lines = _json_lines if options.json else _csv_lines if options.csv else _aligned_lines
    end = "\r\n" if options.csv else "\n"
    for number, table in enumerate(tables):
        if number and not options.json:
            sys.stdout.write(end)
        sys.stdout.writelines(line + end for line in to_lines(table))
    sys.stdout.flush()


def _json_lines(table: _Table) -> Iterator[str]:
    names: list[str] = []
    for column in table.columns:  # a join may repeat a name, which becomes `id:1` as in SQLite
        name, count = column, 0
        while name in names or (count and name in table.columns):
            count += 1
            name = f"{column}:{count}"
        names.append(name)
    return (dump_json(dict(zip(names, row, strict=True))) for row in table.rows)


def _csv_lines(table: _Table) -> Iterator[str]:
    return (",".join(map(_csv_cell, row)) for row in chain([table.columns], table.rows))


def _csv_cell(value: Value) -> str:
    """Quote every text, so that it differs from a number, and an empty one from NULL."""
    if isinstance(value, str):
        text = escape_formulas(_CONTROLS.sub(lambda found: one_line(found[0]), value))
        return '"' + text.replace('"', '""') + '"'
    return "" if value is None else _show(value)


def _show(value: Value) -> str:
    if isinstance(value, bytes):
        return f"\\x{value.hex()}"
    return "NULL" if value is None else one_line(str(value))


def _aligned_lines(table: _Table) -> Iterator[str]:
    rows = ([_show(value) for value in row] for row in chain([table.columns], table.rows))
    first = list(islice(rows, _SAMPLE_ROWS))
    widths = [min(max(map(len, cells)), _MAX_COLUMN_WIDTH) for cells in zip(*first, strict=True)]
    first.insert(1, ["-" * width for width in widths])
    for row in chain(first, rows):
        yield "  ".join(map(str.ljust, row, [*widths[:-1], 0], strict=False))
