"""Recover a stopped server after a majority was lost, with the members of a `peers.json`.

    python -m examples.recover data/n1 n1 peers.json examples.counter:Counter --yes

`peers.json` has the format of hashicorp/raft: `[{"id": "n1", "address": "10.0.0.1:7000"}]`.
Without `--yes`, the script only reports. docs/backup.md explains which survivor to choose.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from pkgutil import resolve_name

from raft import Config, RaftError, get_configuration, read_config_json, recover_cluster
from raft.snapshots import FileSnapshotStore
from raftsqlite import SQLiteStore


def parse_arguments(arguments: list[str] | None) -> argparse.Namespace:
    """Parse the command line, and reject a folder that holds no node."""
    parser = argparse.ArgumentParser(description="Recover a server after a majority was lost.")
    parser.add_argument("folder", type=Path, help="the folder with raft.db and the snapshots")
    parser.add_argument("id", help="the id of this server")
    parser.add_argument("peers", type=Path, help="the peers.json that lists the new members")
    parser.add_argument("machine", help="MODULE:NAME of what creates the service's state machine")
    parser.add_argument("--yes", action="store_true", help="recover, instead of only reporting")
    options = parser.parse_args(arguments)
    if not (options.folder / "raft.db").is_file():  # SQLiteStore would create it
        parser.error(f"{options.folder} has no raft.db")
    return options


def last_entry(store: SQLiteStore, snapshots: FileSnapshotStore) -> tuple[int, int]:
    """Return the term and index of the newest entry, which may be in a snapshot."""
    ends = [(meta.term, meta.index) for meta in snapshots.list()]
    if index := store.last_index():
        ends.append((store.get_log(index).term, index))
    return max(ends, default=(0, 0))


def main(arguments: list[str] | None = None) -> None:
    """Report the server's last entry and members, and replace the members if `--yes` is given."""
    options = parse_arguments(arguments)
    config, members = Config(local_id=options.id), read_config_json(options.peers)
    machine = resolve_name(options.machine)()
    with SQLiteStore(options.folder / "raft.db") as store:  # fails while the node is running
        snapshots = FileSnapshotStore(options.folder)
        term, index = last_entry(store, snapshots)
        current = get_configuration(config, machine, store, store, snapshots)
        print(f"last entry: term {term}, index {index}")
        print("current members:", *(server.id for server in current.servers))
        print("new members:", *(server.id for server in members.servers))
        if not options.yes:
            print("Nothing was changed. Add --yes on the survivor with the highest term and index.")
            return
        recover_cluster(config, machine, store, store, snapshots, members)
    print("Recovered. Start this server, and never start a lost server with its old folder.")


if __name__ == "__main__":
    try:
        main()
    except (RaftError, OSError, ImportError) as error:
        sys.exit(f"cannot recover: {error}")
