"""The `raft rehearse` subcommand, which runs an application's new migrations on a copy."""

import argparse
import io
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from functools import partial
from pathlib import Path

import raftsqlite
from raft.cli import arguments as types
from raft.cli import databases
from raft.cli.admin import EXIT_NO_LEADER, CommandResult, UsageError
from raft.cli.progress import StatusLine, show_progress
from raft.engine.fsm.faults import safe_repr
from raft.engine.fsm.streams import RestoreReader
from raft.engine.releases import rehearsal
from raft.engine.versions.tracker import VersionTracker
from raft.errors import RaftError
from raft.interfaces import FSM, fsm_layers
from raft.logs import get_logger
from raft.messages import SnapshotReader
from raft.runtime import THREADS
from raft.service.application import Application, application_name
from raft.state import StateMachine
from raft.types import SnapshotMeta

_BLOCK_BYTES = 1 << 20


class _NoStateError(Exception):
    """The node's state could not be copied, which says nothing about the code."""


def add_rehearse_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `raft rehearse`."""
    text = "MODULE:NAME of the new code, as for `raft serve` (default: $RAFT_APP)"
    parser.add_argument("node", nargs="?", type=types.module, help=text)
    text = "use this backup, SQLite database or dump instead of the node's state"
    parser.add_argument("--from", dest="backup", metavar="FILE", type=types.file, help=text)
    databases.add_settings_arguments(parser)


def rehearse(options: argparse.Namespace) -> CommandResult:
    """Try the new migrations of a SQLiteFSM or a dataclass on a temporary copy of the data."""
    try:
        return _rehearse(options)
    except _NoStateError as error:
        text = f"nothing was rehearsed, because the node's state cannot be copied: {error}"
        return CommandResult(text, {"error": text}, EXIT_NO_LEADER)


def _rehearse(options: argparse.Namespace) -> CommandResult:
    is_plain = bool(options.backup) and databases.is_database(options.backup)
    if is_plain != (options.migrations is not None):
        raise UsageError("--migrations N goes with --from and a plain SQLite file, which needs it")
    with tempfile.TemporaryDirectory(prefix="raft-rehearse-") as name:
        folder = Path(name)
        fsm = _load_machine(options.node or application_name(), folder)
        machine = None if fsm is None else list(fsm_layers(fsm))[-1]
        if fsm is not None and isinstance(machine, StateMachine):
            return _rehearse_dataclass(fsm, options)
        if not isinstance(machine, raftsqlite.SQLiteFSM):
            # A hand-written `restore` might write to the files of the running node.
            text = "nothing to rehearse: the code loads, but is not a SQLiteFSM or a dataclass"
            return CommandResult(text, {"migrations": []})
        # The application's own machine may have the folder of the real node.
        copy = raftsqlite.SQLiteFSM(folder, machine._apply, migrations=machine._migrations)
        with show_progress(options) as line, closing(copy):
            copy._folder.lock()
            with copy._folder.next_generation() as path:
                warnings = _copy_state(options, path, line)
            line.text = "running the migrations"
            before, seconds = _migrate(copy)
            warnings += copy._open().warnings
    if before == machine.version:
        text = f"nothing to rehearse: the data already has all {before} migrations"
    else:
        text = (
            f"the migrations from version {before} to {machine.version} pass in {seconds:.1f} s."
            " Commands will wait about twice as long, because the servers rehearse them too"
        )
    data = {"from": before, "to": machine.version, "seconds": seconds, "warnings": warnings}
    return CommandResult("\nwarning: ".join([text, *warnings]), data, has_warning=bool(warnings))


def _load_machine(name: str, folder: Path) -> FSM | None:
    if not name:
        raise UsageError(
            "name the application, as in `raft rehearse shop:machine`, or set RAFT_APP"
        )
    return Application(name, lambda: folder).load_machine(of_any_node=True)


@contextmanager
def _open_state(
    options: argparse.Namespace, line: StatusLine
) -> Iterator[tuple[SnapshotMeta, SnapshotReader]]:
    try:
        with (
            nullcontext() if options.backup else options.connect() as client,
            databases.open_state(client, options.backup, line) as (meta, snapshot, _),
        ):
            yield meta, snapshot
    except (RaftError, OSError) as error:
        if options.backup:
            raise
        raise _NoStateError(error) from error


def _rehearse_dataclass(fsm: FSM, options: argparse.Namespace) -> CommandResult:
    """Do what the first host of a deployment does with the state."""
    databases.read_settings(options, is_plain=False)
    program = VersionTracker(fsm)
    program.status.has_node = True
    with show_progress(options) as line, _open_state(options, line) as (meta, snapshot):
        content = io.BytesIO(b"".join(iter(partial(snapshot.read, _BLOCK_BYTES), b"")))
    reader = RestoreReader(THREADS, content, meta, get_logger(__name__))
    try:
        with reader, program.restoring(reader, meta.index):
            fsm.restore(reader)
        migrated = program.status.migrated
        if rehearsal.needs_rehearsal(program):
            rehearsal.rehearse(program, meta, THREADS)
    except MemoryError:
        raise  # this process's limit is no verdict on the code
    except Exception as error:  # the user's `restore` may raise anything
        reason = str(error) if isinstance(error, ValueError | RaftError) else safe_repr(error)
        raise RaftError(f"the first host would refuse this code: {reason}") from error
    lines = [f"migration {name}: {seconds:.2f} s" for name, seconds in migrated.items()]
    lines.append(f"this code accepts the state up to entry {meta.index}")
    listed = [{"name": name, "seconds": seconds} for name, seconds in migrated.items()]
    return CommandResult("\n".join(lines), {"index": meta.index, "migrations": listed})


def _copy_state(options: argparse.Namespace, path: Path, line: StatusLine) -> list[str]:
    settings = databases.read_settings(options, is_plain=options.migrations is not None)
    if options.migrations is not None:
        return databases.copy_plain_state(options.backup, path, line, settings)
    with _open_state(options, line) as (_, snapshot):
        databases.copy_database(snapshot, path)
    return []


def _migrate(copy: raftsqlite.SQLiteFSM) -> tuple[int, float]:
    """Return the version of the data, and the seconds that the missing migrations take."""
    before, started_at = copy._open().version, THREADS.monotonic()
    if problem := copy._sql_control.rehearse_alone(THREADS.wall_time_ns()):
        raise RaftError(f"migration {problem}. Only a temporary copy was used")
    return before, THREADS.monotonic() - started_at
