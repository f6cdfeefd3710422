"""The `raft backup` and `raft restore` subcommands, and `raft inspect` for backup files."""

from __future__ import annotations

import argparse
import sys
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from raft.backup import Progress, open_backup
from raft.cli import pipes
from raft.cli.admin import EXIT_NO_LEADER, EXIT_OK, CommandResult, UsageError
from raft.cli.progress import show_progress
from raft.client import RaftClient
from raft.errors import RaftError, SnapshotError
from raft.ipc.backup_transfer import download_backup
from raft.service.operations import format_local_time
from raft.types import SnapshotMeta, sanitize_for_log

_NO_LEADER = "No leader is known here, so the backup may be stale: see `raft doctor`"
_UNCONFIRMED = "No majority has confirmed that, so the backup may be stale: see `raft doctor`"


def backup(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Back up the cluster state to a file; works on any server."""
    is_output = pipes.is_stdout(options.file)
    if is_output and options.json:
        raise UsageError("--json cannot be used when the backup is written to standard output")
    warnings: list[str] = []
    with pipes.open_destination(options.file) as destination, show_progress(options) as line:
        progress = line.track("taking a snapshot", "saving the backup", "syncing the backup")
        download = partial(
            download_backup, progress=progress, on_stale=lambda: warnings.append(_UNCONFIRMED)
        )
        index = client._transfer_backup("save_backup", download, destination)
    status = EXIT_OK if client.leader_with_id()[1] else EXIT_NO_LEADER
    if status != EXIT_OK:
        warnings = [_NO_LEADER]
    name = "the backup" if is_output else options.file
    text = ". ".join([f"{name} has the state up to entry {index}", *warnings])
    if is_output:
        if warnings:
            print(f"raft: {text}", file=sys.stderr)
        return CommandResult("", status=status)
    data = {"index": index, "may_be_stale": bool(warnings)}
    return CommandResult(text, data, status, has_warning=bool(warnings))


def restore(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Restore a backup, replacing the state on all servers."""
    with pipes.open_source(options.file) as source, show_progress(options) as line:
        is_named = isinstance(source, str)
        name = options.file if is_named else "the backup"
        progress = line.track("opening the backup", "checking the backup", "taking a snapshot")
        with open_backup(source, progress=progress) as (new, _):
            pass  # opening the backup verifies its integrity
        old = client.describe_state()
        text = f"{name} has {describe_state(new)}"
        kept = None
        if old is not None:
            text += f". It replaces {describe_state(old)}"
            if new.cluster_id and old.cluster_id not in ("", new.cluster_id) and not options.yes:
                raise RaftError(
                    f"{text}. The backup is from another cluster: add --yes to restore it anyway"
                )
            folder = Path(options.file).parent if is_named else Path.cwd()
            path = str(folder / f"before-{old.id}.raft")
            saving = "saving the current state"
            progress = line.track(saving, saving, saving)
            kept, message = _back_up_current_state(
                client, old, path, progress, required=not options.yes
            )
            text += f"\n{message}"
        progress = line.track("sending the backup", "sending the backup", "loading the backup")
        client.restore_backup(source, verify=False, progress=progress)
    data = {"backup": _meta_to_dict(new), "replaced": old and _meta_to_dict(old), "kept": kept}
    text = f"all servers have the state of {name}\n{text}"
    return CommandResult(text, data, has_warning=old is not None and kept is None)


def inspect_backup(name: str) -> CommandResult:
    """Verify the integrity of a backup and return a summary of its metadata."""
    with pipes.open_source(name) as source, open_backup(source) as (meta, _):
        return CommandResult(f"backup is intact: {describe_state(meta)}", _meta_to_dict(meta))


def _meta_to_dict(meta: SnapshotMeta) -> dict[str, Any]:
    return asdict(meta) | {"configuration": str(meta.configuration)}


def _back_up_current_state(
    client: RaftClient, state: SnapshotMeta, path: str, progress: Progress, *, required: bool
) -> tuple[str | None, str]:
    """Back up the current state to `path` before a restore overwrites it.

    Return the path and a message for the operator. If the backup fails, raise `RaftError` when
    `required` is set, and otherwise return None as the path.
    """
    try:
        client.save_backup(path, described=state, progress=progress)
    except SnapshotError as error:
        if required:
            raise RaftError(
                f"cannot save the current state: {error}. Add --yes to overwrite it anyway"
            ) from None
        return None, f"the previous state was not saved: {error}"
    return path, f"the previous state is in {path}: restore that file to undo this"


def describe_state(state: SnapshotMeta) -> str:
    """Format a snapshot's size, cluster id, last index and creation time for display."""
    cluster = f" of cluster {sanitize_for_log(state.cluster_id)}" if state.cluster_id else ""
    stamp = state.id.rpartition("-")[2]  # a snapshot id ends with its Unix time in milliseconds
    at = (
        f", taken {format_local_time(int(stamp) / 1000)}"
        if stamp.isdecimal() and len(stamp) < 15
        else ""
    )
    return f"{state.size:,} bytes{cluster}, up to entry {state.index}{at}"
