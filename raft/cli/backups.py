"""The `raft backup` and `raft restore` subcommands, and `raft inspect` for backup files."""

from __future__ import annotations

import argparse
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from raft.backup import open_backup
from raft.cli import pipes
from raft.cli.admin import DONE, NO_LEADER, Answer, UsageError
from raft.client import RaftClient
from raft.errors import RaftError, SnapshotError
from raft.service.operations import moment
from raft.types import SnapshotMeta, plain

_DOUBT = "No leader is known here, so the backup may be stale: see `raft doctor`"


def backup(client: RaftClient, options: argparse.Namespace) -> Answer:
    """Back up the cluster state to a file; works on any server."""
    is_output = pipes.is_output(options.file)
    if is_output and options.json:
        raise UsageError("--json cannot be used when the backup is written to standard output")
    with pipes.to_write(options.file) as place:
        index = client.save_backup(place)
    status = DONE if client.leader_with_id()[1] else NO_LEADER
    if is_output:
        if status != DONE:
            print(f"raft: the backup has the state up to entry {index}. {_DOUBT}", file=sys.stderr)
        return Answer("", status=status)
    text = f"{options.file} has the state up to entry {index}"
    return Answer(text if status == DONE else f"{text}. {_DOUBT}", {"index": index}, status)


def restore(client: RaftClient, options: argparse.Namespace) -> Answer:
    """Restore a backup, replacing the state on all servers."""
    with pipes.to_read(options.file) as place:
        is_named = isinstance(place, str)
        name = options.file if is_named else "the backup"
        with open_backup(place) as (new, _):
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
            kept, said = _keep_state(client, path, is_needed=not options.yes)
            text += f"\n{said}"
        client.restore_backup(place)
    data = {"backup": _plain(new), "replaced": old and _plain(old), "kept": kept}
    text = f"all servers have the state of {name}\n{text}"
    return Answer(text, data, has_doubt=old is not None and kept is None)


def inspect_backup(name: str) -> Answer:
    """Verify the integrity of a backup and return a summary of its metadata."""
    with pipes.to_read(name) as place, open_backup(place) as (meta, _):
        return Answer(f"backup is intact: {describe_state(meta)}", _plain(meta))


def _plain(meta: SnapshotMeta) -> dict[str, Any]:
    return asdict(meta) | {"configuration": str(meta.configuration)}


def _keep_state(client: RaftClient, path: str, *, is_needed: bool) -> tuple[str | None, str]:
    """Back up the current state to `path` before a restore overwrites it.

    Return the path and a message for the operator. If the backup fails, raise `RaftError` when
    `is_needed` is set, and otherwise return None as the path.
    """
    try:
        client.save_backup(path)
    except SnapshotError as error:
        if is_needed:
            raise RaftError(
                f"cannot save the current state: {error}. Add --yes to overwrite it anyway"
            ) from None
        return None, f"the previous state was not saved: {error}"
    return path, f"the previous state is in {path}: restore that file to undo this"


def describe_state(state: SnapshotMeta) -> str:
    """Format a snapshot's size, cluster id, last index and creation time for display."""
    cluster = f" of cluster {plain(state.cluster_id)}" if state.cluster_id else ""
    stamp = state.id.rpartition("-")[2]  # a snapshot id ends with its Unix time in milliseconds
    at = f", taken {moment(int(stamp) / 1000)}" if stamp.isdecimal() and len(stamp) < 15 else ""
    return f"{state.size:,} bytes{cluster}, up to entry {state.index}{at}"
