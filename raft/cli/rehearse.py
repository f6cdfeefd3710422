"""The `raft rehearse` subcommand, which runs an application's new migrations on a copy."""

from __future__ import annotations

import argparse
import tempfile
from contextlib import closing
from pathlib import Path

import raftsqlite
from raft.cli import arguments as types
from raft.cli import databases
from raft.cli.admin import CommandResult, UsageError
from raft.cli.progress import StatusLine, show_progress
from raft.errors import RaftError
from raft.interfaces import fsm_layers
from raft.runtime import THREADS
from raft.service.application import Application, application_name


def add_rehearse_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `raft rehearse`."""
    text = "MODULE:NAME of the new code, as for `raft serve` (default: $RAFT_APP)"
    parser.add_argument("node", nargs="?", type=types.module, help=text)
    text = "use this backup, SQLite database or dump instead of the node's state"
    parser.add_argument("--from", dest="backup", metavar="FILE", type=types.file, help=text)
    databases.add_settings_arguments(parser)


def rehearse(options: argparse.Namespace) -> CommandResult:
    """Try the new migrations of a SQLiteFSM on a temporary copy of the data."""
    is_plain = bool(options.backup) and databases.is_database(options.backup)
    if is_plain != (options.migrations is not None):
        raise UsageError("--migrations N goes with --from and a plain SQLite file, which needs it")
    with tempfile.TemporaryDirectory(prefix="raft-rehearse-") as name:
        folder = Path(name)
        machine = _load_machine(options.node or application_name(), folder)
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


def _load_machine(name: str, folder: Path) -> raftsqlite.SQLiteFSM:
    if not name:
        raise UsageError(
            "name the application, as in `raft rehearse shop:machine`, or set RAFT_APP"
        )
    found = Application(name, lambda: folder).load_machine(of_any_node=True)
    machine = None if found is None else list(fsm_layers(found))[-1]
    if not isinstance(machine, raftsqlite.SQLiteFSM):
        raise RaftError(f"{name} has no migrations, because its state machine is not a SQLiteFSM")
    return machine


def _copy_state(options: argparse.Namespace, path: Path, line: StatusLine) -> list[str]:
    settings = databases.read_settings(options, is_plain=options.migrations is not None)
    if not options.backup:
        with options.connect() as client:
            databases.copy_node_state(client, path, line)
    elif options.migrations is None:
        databases.copy_backup_state(options.backup, path, line)
    else:
        return databases.copy_plain_state(options.backup, path, line, settings)
    return []


def _migrate(copy: raftsqlite.SQLiteFSM) -> tuple[int, float]:
    """Return the version of the data, and the seconds that the missing migrations take."""
    before, started_at = copy._open().version, THREADS.monotonic()
    if problem := copy._sql_control.rehearse_alone(THREADS.wall_time_ns()):
        raise RaftError(f"migration {problem}. Only a temporary copy was used")
    return before, THREADS.monotonic() - started_at
