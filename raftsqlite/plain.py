"""Plain SQL as commands: `execute_sql` sends statements, and `apply_sql` runs them on each server.

A command is `_PREFIX`, and then a CBOR list of `[sql, bindings]`. `sql` is one statement, which
runs once for each binding. A binding is a list of values, or a map from names to values. A value is
null, a 64-bit integer, a float, a text or bytes. Logs keep such commands, so any change of this
format, or of the outcome of a command, needs a new prefix.
"""

import re
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from datetime import date, time
from itertools import chain
from types import NoneType
from typing import Any, NamedTuple, Protocol, cast
from weakref import WeakSet

from raft.encoding.sql_control import PAUSING_RULES
from raft.encoding.values import dump_request, load_value
from raft.errors import EnqueueTimeoutError, InvalidConfigError, ProtocolError
from raft.runtime import THREADS, Deadline
from raftsqlite.fsm.connection import Connection, Cursor, change_foreign_keys
from raftsqlite.fsm.datetimes import adapt_value
from raftsqlite.fsm.scripts import split_script
lazy from raftsqlite.fsm.database import Database

Value = None | int | float | str | bytes
Binding = list[Value] | dict[str, Value]
Parameters = Iterable[object] | Mapping[str, object]

_PREFIX = b"raftsql/1\n"
_MAX_RESULT_BYTES = 16 << 20  # for all rows of a command
_OVERHEAD_BYTES = 32  # counted for each row and each value, as Python needs about that much
_INTEGERS = range(-(2**63), 2**63)
_VALUE_TYPES = frozenset({NoneType, int, float, str, bytes})
# The first alternative skips comments. Only the group is a token.
_TOKEN = re.compile(
    r"""--[^\n]*|/\*.*?(?:\*/|\Z)|('[^']*'?|"[^"]*"?|`[^`]*`?|\[[^]]*]?"""
    r"|[:@]?(?:[\w$]|[^\0-\x7f])+|\S)",
    re.DOTALL | re.ASCII,
)
_NAME_MARKS = (":", "@", "$")
_KEYS_OFF = re.compile(r"pragma\s+foreign_keys\W+(off|no|false|0)\b", re.IGNORECASE)
_CHILDREN = """
    SELECT 1 FROM sqlite_master AS m, pragma_foreign_key_list(m.name) AS f
    WHERE m.type = 'table' AND m.sql LIKE '%references%' AND f."table" = ? COLLATE NOCASE
"""
# Such a command must keep failing, because a stored log must replay with the same outcomes.
_BAD_TEXT_ADVICE = (
    ". The text may have half an emoji from JSON. Read it with raftsqlite.reading() or `raft sql`,"
    " or select it with CAST(... AS BLOB)"
)
_CHANGING_VERBS = ("insert", "replace", "update", "delete")


class SQLResult(NamedTuple):
    """The result of one statement of `execute_sql`."""

    columns: list[str]
    """The names of the result's columns. Empty unless it is a query or has `RETURNING`."""
    rows: list[tuple[Any, ...]]
    """The rows of the result."""
    changes: int
    """The number of rows that it inserted, updated or deleted, without those of triggers."""
    last_rowid: int | None
    """`last_insert_rowid()` after an INSERT that added a row, and otherwise None.

    For an upsert, or a table without rowids, SQLite cannot always tell. Use `RETURNING` for those.
    """


class Statement(NamedTuple):
    """One SQL statement, and the parameters for each time that it runs."""

    sql: str
    bindings: list[Binding]


class _Cluster(Protocol):
    """The methods that `Raft` and `RaftClient` share."""

    def wait_for_leader(self, timeout: float | None) -> object: ...
    def stats(self) -> Mapping[str, str]: ...
    def call(self, command: bytes, timeout: float | None, *, operation_id: str | None) -> Any: ...


# ---- the client ----

_verified: WeakSet[_Cluster] = WeakSet()  # the clusters whose machine is known to be `apply_sql`


def execute_sql(
    cluster: _Cluster,
    statements: str | Iterable[str | tuple[str, Parameters]],
    parameters: Parameters | None = None,
    *,
    timeout: float | None = 10.0,
    operation_id: str | None = None,
) -> list[SQLResult]:
    """Run SQL as one atomic command on all servers, and return a result for each statement.

        execute_sql(cluster, "insert into users (name) values (?)", ["ada"])
        execute_sql(cluster, ["delete from tags", ("insert into tags values (?)", [["a"], ["b"]])])

    `cluster` is a node or a `RaftClient` whose machine applies `apply_sql`. `statements` is SQL, or
    a list of SQL and of pairs `(sql, parameters)`. Parameters are a list for `?`, a dict for
    `:name`, or a list of these, for each of which the statement runs. A text with several
    statements takes only a dict. `timeout` and `operation_id` are as in `Raft.call`.

    Raises:
        sqlite3.Error: A statement failed, and nothing was changed. The message names it.
        TypeError, ValueError, OverflowError: An argument cannot be sent.
        InvalidConfigError: The node runs another state machine. Nothing was sent.
    """
    command = _PREFIX + dump_request(parse_statements(statements, parameters))
    deadline = Deadline(THREADS, timeout)
    if cluster not in _verified:
        _verify_machine(cluster, timeout)
    results = cluster.call(command, deadline.remaining(), operation_id=operation_id)
    return [
        SQLResult(r["columns"], list(map(tuple, r["rows"])), r["changes"], r["last_rowid"])
        for r in results
    ]


def _verify_machine(cluster: _Cluster, timeout: float | None) -> None:
    try:
        cluster.wait_for_leader(timeout)  # `stats` would not keep to the caller's timeout
        machine = cluster.stats().get("sqlite_machine")
    except TimeoutError as error:
        raise EnqueueTimeoutError(str(error)) from None
    if machine != "plain":
        raise InvalidConfigError(
            "the node's state machine has its own commands, so the SQL was not sent. Use those"
            " commands, or run a cluster with RAFT_APP=raftsqlite:sql_machine"
        )
    _verified.add(cluster)


def parse_statements(statements: object, parameters: object = None) -> list[Statement]:
    """Convert the arguments of `execute_sql` to single statements with SQLite's own values."""
    if isinstance(statements, str):
        return _parse_script(statements, parameters)
    if parameters is not None or not _is_ordered(statements):
        raise TypeError("expected SQL and its parameters, or only a list of (sql, parameters)")
    parsed = []
    for each in statements:  # type: ignore[attr-defined]  # `_is_ordered` has checked it
        match each:
            case str():
                parsed += _parse_script(each, None)
            case [str(sql), given]:
                parsed += _parse_script(sql, given)
            case _:
                raise TypeError(
                    f"expected SQL or (sql, parameters) as a statement, not a {type(each).__name__}"
                    " of another shape. Put a single pair into a list, too: [(sql, parameters)]"
                )
    return parsed


def _is_ordered(items: object) -> bool:
    excluded = (str, bytes, bytearray, memoryview, Mapping, set, frozenset)
    return isinstance(items, Iterable) and not isinstance(items, excluded)


def _parse_script(script: str, parameters: Any) -> list[Statement]:
    if "\0" in script:
        raise ValueError("the SQL contains a null character. Pass such a value as a parameter")
    texts = [sql.strip() for sql in split_script(script) if next(_tokens(sql), ";") != ";"]
    if parameters is None or isinstance(parameters, Mapping):
        return [Statement(sql, [_convert_binding(parameters or [])]) for sql in texts]
    items = list(parameters) if _is_ordered(parameters) else parameters
    if items == []:  # either no parameters, or no rows of parameters
        return [Statement(sql, [] if _has_marks(sql, "?", *_NAME_MARKS) else [[]]) for sql in texts]
    has_rows = isinstance(items, list) and (isinstance(items[0], Mapping) or _is_ordered(items[0]))
    bindings = _convert_bindings(items if has_rows else [items])
    if len(texts) != 1:
        raise ValueError(
            f"a list of parameters needs one statement, but the SQL has {len(texts)}. Give each"
            " statement its own parameters, or use named ones"
        )
    return [Statement(texts[0], bindings)]


def _convert_bindings(given: list[Any]) -> list[Binding]:
    bindings = [list(each) if type(each) is tuple else each for each in given]
    names = chain.from_iterable([each for each in bindings if type(each) is dict])
    if _are_bindings(bindings) and {str}.issuperset(map(type, names)):
        return bindings
    return list(map(_convert_binding, bindings))


def _are_bindings(found: list[Any]) -> bool:
    """Return True if each item is a list or a dict of values that SQLite takes as they are."""
    if not {list, dict}.issuperset(map(type, found)):
        return False
    values = list(chain.from_iterable([i.values() if type(i) is dict else i for i in found]))
    integers = [each for each in values if type(each) is int] or [0]
    is_in_range = min(integers) in _INTEGERS and max(integers) in _INTEGERS
    return is_in_range and _VALUE_TYPES.issuperset(map(type, values))


def _convert_binding(binding: Any) -> Binding:
    if isinstance(binding, Mapping) and all(isinstance(name, str) for name in binding):
        return {name: _convert_value(value) for name, value in binding.items()}
    if not _is_ordered(binding):
        raise TypeError(
            f"parameters must be a list, or a dict with names as keys, but this is a"
            f" {type(binding).__name__}. Write a single value as [value]"
        )
    return [_convert_value(value) for value in binding]


def _convert_value(given: object) -> Value:
    """Return a value of exactly one of SQLite's types, also for a subclass such as an enum."""
    match value := adapt_value(given):
        case None:
            return None
        case str():
            return str.__str__(value)
        case int() if int(value) in _INTEGERS:
            return int(value)
        case int():
            raise OverflowError("an integer has more than SQLite's 64 bits. Pass it as text")
        case float():
            return float(value)
        case bytes() | bytearray() | memoryview():
            return bytes(value)
        case date() | time():
            return value.isoformat()
    raise TypeError(
        f"a {type(value).__name__} cannot be a parameter. Convert it to text, bytes or a number,"
        " for example with str() or json.dumps()"
    )


# ---- reading SQL ----


def _tokens(sql: str) -> Iterator[str]:
    return (match[1] for match in _TOKEN.finditer(sql) if match[1])


def _has_marks(sql: str, *marks: str) -> bool:
    """Return True if `sql` has a placeholder that begins with one of `marks`."""
    return any(mark in sql for mark in marks) and any(t.startswith(marks) for t in _tokens(sql))


def find_verb(sql: str) -> str:
    """Return a statement's first keyword after any WITH clause, in lower case."""
    tokens = map(str.lower, _tokens(sql))
    previous, depth = next(tokens, ""), 0
    if previous != "with":
        return previous
    for token in tokens:
        if previous == ")" and not depth and token not in ("as", ","):
            return token
        previous, depth = token, depth + (token == "(") - (token == ")")
    return ""


# ---- the servers ----


def apply_sql(db: Database, command: bytes) -> list[dict[str, object]]:
    """Run the statements that `execute_sql` has sent. This is an `apply` for `SQLiteFSM`.

    Return a dict with the fields of `SQLResult` for each statement. A command whose rows exceed
    16 MiB, counting 32 bytes more for each row and each value, raises `sqlite3.DataError`.

    A statement cannot use `EXPLAIN`.
    """
    statements, runner = _decode(command), _Runner(cast(Connection, db.conn))
    if change_foreign_keys(db.conn, [each.sql for each in statements]):
        return [runner.run(Statement("", []))]
    if len(statements) == 1 and _KEYS_OFF.match(statements[0].sql):
        raise sqlite3.NotSupportedError(
            "PRAGMA foreign_keys = OFF lasts for one command. Send it in one script with its writes"
        )
    results, skipped = [], _find_unnecessary(statements)
    for number, statement in enumerate(statements, 1):
        try:
            results.append(runner.run(Statement("", []) if number in skipped else statement))
        except sqlite3.Error as error:
            # The writer recognizes a fault or a rollback by this object and its attributes.
            advice = _BAD_TEXT_ADVICE if str(error).startswith("Could not decode") else ""
            error.args = (f"{error} (in statement {number}: {statement.sql[:60]!r}){advice}",)
            raise
    return results


def _find_unnecessary(statements: list[Statement]) -> set[int]:
    """Return the numbers of each VACUUM, and of each BEGIN and its COMMIT.

    One without the other stays an error, because a transaction cannot span several commands.
    """
    numbers: set[int] = set()
    begin = 0
    for number, (sql, _) in enumerate(statements, 1):
        verb = find_verb(sql)
        if verb == "begin":
            begin = number
        elif begin and verb in ("commit", "end"):
            numbers.update((begin, number))
            begin = 0
        elif verb == "vacuum" and "into" not in map(str.lower, _tokens(sql)):
            numbers.add(number)
    return numbers


def _decode(command: bytes) -> list[Statement]:
    try:
        found = load_value(command[len(_PREFIX) :]) if command.startswith(_PREFIX) else None
    except ProtocolError:
        found = None
    if not (isinstance(found, list) and all(map(_is_statement, found))):
        raise ValueError(
            f"the command is not in the format {_PREFIX.decode().strip()}. Send SQL with"
            " raftsqlite.execute_sql or `raft sql`, of a release no newer than the servers'"
        )
    return [Statement(*each) for each in found]


def _is_statement(found: object) -> bool:
    match found:
        case [str(sql), list(bindings)]:
            return "\0" not in sql and _are_bindings(bindings)
    return False


class _Runner:
    """Runs the statements of one command, and limits the total size of their rows."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._free_bytes = _MAX_RESULT_BYTES
        self._rowid = 0  # of the latest insert

    def run(self, statement: Statement) -> dict[str, object]:
        sql, verb = statement.sql, find_verb(statement.sql)
        _check_portable(statement, verb)
        if verb == "drop" and self._drops_parent(sql):
            # Scripts rebuild a table like this, and expect SQLite's default. With foreign keys on,
            # DROP TABLE would delete the rows that refer to it.
            self._connection.execute("PRAGMA foreign_keys = OFF")
        cursor, rows, changes, last_rowid = self._connection.cursor(), [], 0, None
        columns: list[str] = []
        may_return = verb in ("select", "values") or (
            "returning" in sql.lower() and "returning" in map(str.lower, _tokens(sql))
        )
        is_insert, may_update = verb in ("insert", "replace"), "conflict" in sql.lower()
        with self._limit_values() if may_return else nullcontext():
            bindings = iter(statement.bindings)
            for binding in bindings:
                if description := cursor.execute(sql, binding).description:
                    columns = [column[0] for column in description]
                    rows += [self._count(row) for row in cursor]
                if verb not in _CHANGING_VERBS:  # `changes()` is left over from another statement
                    continue
                for count, rowid in self._finish_writes(cursor, sql, bindings):
                    changes += count
                    # An upsert that updates leaves the rowid of the previous insert, or 0.
                    is_stale = rowid == self._rowid and (not rowid or may_update)
                    if count and is_insert and not is_stale:
                        last_rowid = self._rowid = rowid
        return {"columns": columns, "rows": rows, "changes": changes, "last_rowid": last_rowid}

    def _finish_writes(
        self, cursor: Cursor, sql: str, remaining: Iterator[Binding]
    ) -> Iterable[tuple[int, int]]:
        """Return `changes()` and `last_insert_rowid()` for the write that has just run.

        If the cursor knows them, also run the remaining bindings, and add a pair for each one.
        """
        # `rowcount` misses WITH. Under the earlier rules, the steps of this query count towards a
        # budget that decides outcomes, so a stored log needs them.
        if cursor.rowcount < 0 or cursor.description or self._connection.rules < PAUSING_RULES:
            return [cursor.execute("SELECT changes(), last_insert_rowid()").fetchone()]
        return chain([(cursor.rowcount, cursor.lastrowid or 0)], cursor._repeat(sql, remaining))

    def _drops_parent(self, sql: str) -> bool:
        """Return True for a DROP TABLE of a table that a foreign key refers to."""
        tokens = [token for token in _tokens(sql) if token != ";"]
        if "".join(tokens[1:2]).lower() != "table":
            return False
        return bool(self._connection.execute(_CHILDREN, [tokens[-1].strip("'\"`[]")]).fetchall())

    @contextmanager
    def _limit_values(self) -> Iterator[None]:
        """Make SQLite refuse a value that could not be returned, before it has the memory."""
        kind = sqlite3.SQLITE_LIMIT_LENGTH
        before = sqlite3.Connection.setlimit(self._connection, kind, _MAX_RESULT_BYTES)
        try:
            yield
        finally:
            sqlite3.Connection.setlimit(self._connection, kind, before)

    def _count(self, row: tuple[Value, ...]) -> list[Value]:
        self._free_bytes -= _OVERHEAD_BYTES * (len(row) + 1)
        for value in row:
            if isinstance(value, (str, bytes)):
                self._free_bytes -= len(value.encode() if isinstance(value, str) else value)
        if self._free_bytes < 0:
            raise sqlite3.DataError(
                f"the command returns more than {_MAX_RESULT_BYTES >> 20} MiB. Add a LIMIT, or run"
                " the query with raftsqlite.reading() or `raft sql`"
            )
        return list(row)


def _check_portable(statement: Statement, verb: str) -> None:
    """Refuse a statement whose outcome would depend on the server."""
    if verb == "explain":
        raise sqlite3.NotSupportedError(
            "a command cannot use EXPLAIN, because its rows differ between servers. Run it with"
            " raftsqlite.reading() or `raft sql`"
        )
    # Some versions of Python accept this, and the outcome must not depend on the version.
    has_list = any(isinstance(each, list) for each in statement.bindings)
    if has_list and _has_marks(statement.sql, *_NAME_MARKS):
        raise sqlite3.ProgrammingError("named placeholders need a dict. Use ? with a list")
