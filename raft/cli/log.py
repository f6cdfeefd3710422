"""`raft log`, and the reader of committed entries that it shares with `raft backup --before`."""

import argparse
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import NamedTuple

from raft.cli.admin import CommandResult, UsageError
from raft.cli.offline import text_or_bytes
from raft.cli.output import dump_json
from raft.client import RaftClient
from raft.encoding.entries import unpack_entries
from raft.encoding.shared_format import SHARED_NAME, shared_version_of
from raft.encoding.values import load_value
from raft.engine.determinism.marks import NOT_APPLIED, RAISED
from raft.engine.releases.labels import SEALED, parse_release_entry
from raft.engine.versions.tracker import parse_version_entry
from raft.errors import LogNotFoundError, ProtocolError, RaftError
from raft.sessions import opens_session
from raft.shared.fsm.machine import _STOP_NAMESPACE
from raft.shared.fsm.run_commands import UNREACHABLE_MARKER
from raft.types import Log, LogType, one_line
from raftsqlite import plain

_LATEST_COMMANDS = 20
_PIECE_LENGTH = 8192
_TIME_WIDTH = len("2026-03-01T14:05:09.120533+01:00")
_OUTCOMES = {0: "unknown", RAISED: "raised", NOT_APPLIED: "skipped"}
_EPOCH = datetime.fromtimestamp(0, UTC)

Entry = tuple[Log, int]
"""A log entry and the mark of its result on the node, which is 0 if it is unknown."""


class CommittedLog(NamedTuple):
    """The committed entries of a node or a folder. There are none if `first` exceeds `last`."""

    first: int
    last: int
    read: Callable[[int, int], list[Entry]]  # returns a batch from the start of a range

    def batches(self, first: int, last: int) -> Iterator[list[Entry]]:
        """Yield the entries of a range that the log has, in batches of limited size."""
        first, last = max(first, self.first), min(last, self.last)
        while first <= last:
            yield (batch := self.read(first, last))
            first += len(batch)

    def entries(self, first: int, last: int) -> Iterator[Entry]:
        """Like `batches`, but yield single entries."""
        return (entry for batch in self.batches(first, last) for entry in batch)

    def label(self, index: int) -> str:
        """Return an index for a message, with the entry's time if that is known."""
        times = [format_time(log) for log, _ in self.entries(index, index)]
        return f"{index} ({times[0]})" if any(times) else str(index)

    def describe(self) -> str:
        """Say how far the log reaches."""
        if self.first > self.last:
            return "the log has no entry that is known to be committed"
        first, last = self.label(self.first), self.label(self.last)
        return f"the committed log reaches from entry {first} to entry {last}"


def open_node_log(client: RaftClient) -> CommittedLog:
    """Return the entries that a running node has now. It may compact them at any time."""
    first, last = client._request_once("log_range")
    return CommittedLog(first, last, partial(_read_from_node, client))


def _read_from_node(client: RaftClient, first: int, last: int) -> list[Entry]:
    try:
        packed, marks = client._request_once("read_log", first, last)
    except LogNotFoundError:
        raise RaftError(
            f"the node has just dropped entry {first}, and its log now begins at entry"
            f" {open_node_log(client).first}. Run this again, here or on another server"
        ) from None
    return list(zip(unpack_entries(packed), marks, strict=True))


def time_of(log: Log) -> datetime:
    """Return when the leader appended an entry, rounded down to a microsecond."""
    return _EPOCH + timedelta(microseconds=log.appended_at // 1000)


def format_time(log: Log) -> str:
    """Return an entry's local time with its zone, or "" if it has none."""
    return time_of(log).astimezone().isoformat(timespec="microseconds") if log.appended_at else ""


def describe_entry(log: Log) -> list[str]:
    """Return the lines of a command, or the kind of any other entry. Nothing is escaped."""
    if labels := parse_release_entry(log):
        opened = f"release {labels[0]} opens" if labels[0] else "releases end"
        return [f"(release {labels[1]} is sealed)" if labels[0] == SEALED else f"({opened})"]
    kind = _kind_of(log)
    if kind == "command" and _is_internal(log.data):
        return [f"(internal: {line})" for line in _describe_command(log.data)]
    return _describe_command(log.data) if kind == "command" else [f"({kind})"]


def show_log(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Show the latest commands or a range of the log, with their times and outcomes."""
    committed = open_node_log(client)
    entries = _select(committed, options)
    index_width, time_width, success = 1, 1, "returned"  # scripts parse this format
    if sys.stdout.isatty() and not options.json:
        index_width, time_width = max(len("INDEX"), len(str(committed.last))), _TIME_WIDTH
        success = "ok"  # in "returned 100", the command would read as its result
        print(f"{'INDEX':{index_width}} {'TIME':{time_width}} OUTCOME  COMMAND")
    for log, recorded in entries:
        kind, at, lines = _kind_of(log), format_time(log), describe_entry(log)
        outcome = _OUTCOMES.get(recorded, success) if kind == "command" else None
        if options.json:
            head = {"index": log.index, "term": log.term, "type": kind, "time": at or None}
            exact = {"data": text_or_bytes(log.data), "extensions": text_or_bytes(log.extensions)}
            print(dump_json({**head, "outcome": outcome, "text": "\n".join(lines), **exact}))
        else:
            columns = f"{log.index:<{index_width}} {at or '-':{time_width}} {outcome or '-':8}"
            for line in lines:
                _print_row(columns, line)
    sys.stdout.flush()  # so that the caller sees a closed pipe
    if options.first is None and not client.leader_with_id()[1]:
        warning = "no leader is known here, so the latest acknowledged commands may be missing"
        print(f"raft: {warning}", file=sys.stderr)
    return CommandResult("")


def _print_row(columns: str, text: str) -> None:
    """Escape and print `text` in pieces, because escaping takes about 60 bytes per character."""
    print(columns, end=" ")
    for start in range(0, len(text), _PIECE_LENGTH):
        print(one_line(text[start : start + _PIECE_LENGTH]), end="")
    print()


def _select(log: CommittedLog, options: argparse.Namespace) -> Iterable[Entry]:
    if options.first is None:
        return log.entries(log.first, log.last) if options.all else _latest_commands(log)
    first, last = options.first, options.last or options.first
    if options.all or first > last:
        raise UsageError("expected either --all, or a first entry that is not after the last")
    for index in (first, last):
        if not log.first <= index <= log.last:
            raise RaftError(
                f"this server does not have entry {index}: {log.describe()}. Use --all for those"
                " entries, or try another server"
            )
    return log.entries(first, last)


def _latest_commands(log: CommittedLog) -> Iterable[Entry]:
    count = _LATEST_COMMANDS
    while True:
        count *= 2
        entries = log.entries(log.last - count, log.last)
        commands = (each for each, _ in entries if _kind_of(each) == "command")
        found = deque((i.index for i in commands if not _is_internal(i.data)), _LATEST_COMMANDS)
        if len(found) == _LATEST_COMMANDS or log.last - count <= log.first:
            # Read them again one by one, because together they may not fit in memory.
            return (entry for index in found for entry in log.entries(index, index))


def _kind_of(log: Log) -> str:
    if parse_version_entry(log):
        return "version"
    if parse_release_entry(log):
        return "release"
    is_session = log.type is LogType.COMMAND and opens_session(log.extensions)
    return "session" if is_session else log.type.name.lower()


def _is_internal(data: bytes) -> bool:
    """Return True for a command that `raft.shared` sends by itself, such as a timer's no-op."""
    with suppress(ValueError, ProtocolError):
        match shared_version_of(data) and load_value(data.partition(b"\n")[2]):
            case ["above" | "enable" | "work" | "next" | "quit", *_]:
                return True
            case ["leave", _] | ["keep", _, _, int(), _]:  # a client's exit, or a lease's renewal
                return True
            case ["delete" | "leave" | "set", first, second, *_]:
                return first in ("", _STOP_NAMESPACE) or second == UNREACHABLE_MARKER
    return False


def _describe_command(data: bytes) -> list[str]:
    """Return a command as text. Each SQL statement has its own line, for `grep -v where`."""
    with suppress(ValueError, ProtocolError):
        if shared_version_of(data):
            fields = load_value(data.partition(b"\n")[2])
            return [f"{SHARED_NAME} {fields}"]
        if statements := plain._decode(data):
            return [sql if rows == [[]] else f"{sql} -- {rows}" for sql, rows in statements]
    return [data.decode(errors="backslashreplace")]
