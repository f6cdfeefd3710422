"""`raft inspect` and `raft recover`: examine a stopped server, and recover from quorum loss.

`inspect` reads a data directory created by `open_node`. `recover` also reports on the stores of a
node that the application builds with `Raft(...)`.
"""

from __future__ import annotations

import csv
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, TextIO

from raft.bootstrap import recover_stores
from raft.cli.admin import CommandResult
from raft.cli.output import dump_json
from raft.config import validate_config
from raft.engine.fsm.faults import halted_at
from raft.engine.fsm.validation import check_fsm
from raft.engine.lifecycle.bootstrap import check_offline_bootstrap
from raft.engine.lifecycle.interception import NodeArguments, Stores, intercepted
from raft.engine.lifecycle.startup import usable_snapshots
from raft.engine.log.corruption import read_former_log_end, read_replacing_snapshot
from raft.engine.membership.configurations import configuration_of
from raft.engine.state import HardState, load_cluster_id
from raft.errors import RaftError, SnapshotError, StoreError, StoreLockedError
from raft.folder import open_log_store
from raft.interfaces import (
    LogStore,
    SnapshotStore,
    StableStore,
    WithClose,
    WithIdentity,
    WithLostEntries,
)
from raft.messages import RPCHeader
from raft.service.peer_probe import ProbeResults, describe_missed_changes, probe_peers
from raft.snapshots import FileSnapshotStore
from raft.stores import SegmentLog
from raft.transport import TCPTransport
from raft.types import Configuration, Log, Server, SnapshotMeta, one_line
from raftsqlite import SQLiteStore

_READ_BATCH_BYTES = 4 << 20  # maximum bytes of log entries per read
# Treat a disk with fewer free blocks than this as full. SQLite needs some space even to read.
_MIN_FREE_BLOCKS = 64
_COLUMNS = "index", "term", "type", "appended_at", "data", "extensions"
# Matches where a spreadsheet would see the start of a formula. In many locales, spreadsheets also
# split cells at semicolons.
_FORMULA_START = re.compile(r'(^|;)(?=[ "]*[-+=@])')
_RUN_A_SCRIPT = "run a script that calls recover_cluster (see `raft help tutorial`)"


def inspect_data_directory(folder: Path) -> dict[str, Any]:
    """Read and verify a data directory without modifying it; return a JSON-serializable report."""
    snapshots = FileSnapshotStore(folder, read_only=True)
    with _open_read_only(folder) as (store, logs):
        return _inspect_stores(Stores(logs, store, snapshots))


def _inspect_stores(stores: Stores) -> dict[str, Any]:
    logs, store, snapshots = stores
    hard_state = HardState.load(store)
    usable = usable_snapshots(snapshots.list(), logs, read_replacing_snapshot(store))
    members, since, end = Configuration(), 0, (0, 0)
    if usable:
        members, since = usable[0].configuration, usable[0].configuration_index
        end = usable[0].term, usable[0].index
    damaged = []
    for entry in _entries(logs):
        if not entry.is_intact():
            damaged.append(entry.index)
            continue
        found = configuration_of(entry)
        if found is not None and entry.index > since:
            members, since = found, entry.index
        end = max(end, (entry.term, entry.index))
    return {
        "cluster_id": load_cluster_id(store),
        "term": hard_state.term,
        "voted_for": hard_state.voted_for,
        "last_term": end[0],
        "last_index": end[1],
        "first_index": logs.first_index(),
        "members": [_server_to_dict(server) for server in members.servers],
        "members_since": since,
        "snapshots": [_inspect_snapshot(snapshots, meta) for meta in usable],
        "damaged_entries": damaged,
        "damage": _integrity_error(store),
        "must_reach": read_former_log_end(store).index,
        "halted_at": halted_at(store),
        "lost_entries": list(
            snapshots.lost_entry_files() if isinstance(snapshots, WithLostEntries) else ()
        ),
    }


@contextmanager
def _open_read_only(folder: Path) -> Iterator[tuple[SQLiteStore, SQLiteStore | SegmentLog]]:
    """Open the stable store and the log store of a data directory read-only.

    Raises `StoreError` if the directory has no store, or if a running node has locked it.
    """
    if not (folder / "raft.db").exists():
        raise StoreError(
            f"{folder} has no raft.db: specify the data directory that was passed to open_node()"
        )
    try:
        with (
            SQLiteStore(folder / "raft.db", read_only=True) as store,
            closing(open_log_store(folder, store, read_only=True)) as logs,
        ):
            yield store, logs
    except StoreLockedError as error:
        raise StoreLockedError(
            f"a running node is using {folder}: stop its service, and run this again. `raft status`"
            " and `raft backup` work while the node is running"
        ) from error
    except StoreError as error:
        if "disk I/O error" in str(error) and os.statvfs(folder).f_bavail < _MIN_FREE_BLOCKS:
            raise StoreError(
                f"the disk that holds {folder} is full: free some space and try again"
            ) from error
        raise


def write_log(folder: Path, file: TextIO) -> None:
    """Export the log of a data directory as CSV. Data that is not UTF-8 is written as hex.

    Entries may contain untrusted user input, so control characters are escaped, and anything that a
    spreadsheet would evaluate as a formula is prefixed with an apostrophe.
    """

    def show(data: bytes) -> str:
        try:
            return _FORMULA_START.sub(r"\1'", one_line(data.decode()))
        except UnicodeDecodeError:
            return f"\\x{data.hex()}"

    writer = csv.writer(file)
    writer.writerow(_COLUMNS)
    writer.writerows(_rows(folder, show))


def write_log_as_json(folder: Path, file: TextIO) -> None:
    """Export the log of a data directory as JSON Lines, preserving entry data exactly."""

    def show(data: bytes) -> Any:
        try:
            return data.decode()
        except UnicodeDecodeError:
            return data

    for row in _rows(folder, show):
        print(dump_json(dict(zip(_COLUMNS, row, strict=True))), file=file)


def _rows(folder: Path, show: Callable[[bytes], object]) -> Iterator[tuple[object, ...]]:
    with _open_read_only(folder) as (_, logs):
        for log in _entries(logs):
            name, at = log.type.name.lower(), log.appended_at
            yield log.index, log.term, name, at, show(log.data), show(log.extensions)


def _integrity_error(store: StableStore) -> str:
    """Return the store's integrity error, which would prevent startup, or "" if it has none."""
    try:
        if isinstance(store, SQLiteStore):
            store.check()
    except StoreError as error:
        return str(error)
    return ""


def _entries(logs: LogStore) -> Iterator[Log]:
    index, last = logs.first_index(), logs.last_index()
    while 0 < index <= last:
        if isinstance(logs, SQLiteStore | SegmentLog):
            entries = logs.get_range(index, last, _READ_BATCH_BYTES)
        else:
            entries = [logs.get_log(index)]
        yield from entries
        index = entries[-1].index + 1


def _server_to_dict(server: Server) -> dict[str, str]:
    return {"id": server.id, "address": server.address, "suffrage": server.suffrage.name.lower()}


def _inspect_snapshot(snapshots: SnapshotStore, meta: SnapshotMeta) -> dict[str, Any]:
    found = {"id": meta.id, "term": meta.term, "index": meta.index, "bytes": meta.size}
    try:
        snapshots.open(meta.id)[1].close()  # opening a snapshot reads and verifies all of its data
    except SnapshotError as error:
        return found | {"damage": str(error)}
    return found | {"damage": ""}


def has_corruption(report: Mapping[str, Any]) -> bool:
    """Return True if a report from `inspect_data_directory` shows any corruption."""
    snapshots = any(each["damage"] for each in report["snapshots"])
    return bool(report["damaged_entries"] or report["damage"] or report["must_reach"] or snapshots)


def describe(report: Mapping[str, Any]) -> str:
    """Format a report from `inspect_data_directory` as human-readable text."""
    vote = f", vote for {report['voted_for']}" if report["voted_for"] else ""
    lines = [
        f"ends with entry {report['last_index']} of term {report['last_term']}",
        f"cluster: {report['cluster_id'] or 'none yet'}",
        f"term: {report['term']}{vote}",
        f"members since entry {report['members_since']}:"
        if report["members"]
        else "no members yet",
        *(f"  {each['id']} {each['address']} {each['suffrage']}" for each in report["members"]),
        f"log: from entry {report['first_index']} on" if report["first_index"] else "log: empty",
    ]
    for each in report["snapshots"]:
        state = each["damage"] or f"{each['bytes']} bytes, intact"
        lines.append(f"snapshot up to entry {each['index']}: {state}")
    if report["damaged_entries"]:
        count, first = len(report["damaged_entries"]), report["damaged_entries"][0]
        lines.append(
            f"damaged entries: {count}, the first is {first}. Start the server: it refetches them"
            " from the leader"
        )
    if report["must_reach"]:
        lines.append(
            f"damage has cut the log short: it reached entry {report['must_reach']}. Start the"
            " server: it refetches the rest from the leader"
        )
    if report["damage"]:
        lines.append(report["damage"])
    if report["halted_at"]:
        lines.append(f"the state machine has halted the node at entry {report['halted_at']}")
    lines += [f"lost writes, which may exist nowhere else: {f}" for f in report["lost_entries"]]
    return "\n".join(map(one_line, lines))


def _probe_peers(stopped: NodeArguments, report: Mapping[str, Any]) -> ProbeResults:
    """Probe the other servers for their view of the cluster.

    Use the addresses from both the stored configuration and MEMBERS, since either may be stale.
    """
    own = RPCHeader(stopped.config.local_id, stopped.address)
    named = [(each["id"], each["address"]) for each in report["members"]]
    transport = stopped.transport or TCPTransport("127.0.0.1:0")
    try:
        if isinstance(transport, WithIdentity):
            transport.identify(own.id, lambda: report["cluster_id"])
        return probe_peers(transport, own, [*stopped.members.items(), *named])
    finally:
        if isinstance(transport, WithClose):
            transport.close()


def _check_quorum_lost(stopped: NodeArguments, report: Mapping[str, Any]) -> None:
    """Raise `RaftError` if recovery could create a second cluster (split brain).

    That is the case if this server's configuration is stale, the cluster has a leader or would
    regain its quorum with this server, or a member already belongs to another cluster.
    """
    heard, own = _probe_peers(stopped, report), stopped.config.local_id
    last_resort = "If no leader is elected even then, stop the other servers and run this again"
    if later := heard.voters_newer_than(report["members_since"]):
        details = describe_missed_changes(own, stopped.address, *later)
        raise RaftError(f"{own} is out of date, so it was not recovered. {details} {last_resort}")
    voters = [each["id"] for each in report["members"] if each["suffrage"] == "voter"]
    living = [name for name in voters if name in heard.voters]
    start = f"Start its service: `raft doctor` says what else is wrong. {last_resort}"
    if living and len({own, *living} & set(voters)) > len(voters) // 2:
        raise RaftError(
            f"recovery is not needed: {own} forms a majority of the voters"
            f" ({', '.join(voters)}) with the servers that are responding"
            f" ({', '.join(living)}). {start}"
        )
    if heard.with_leader:
        raise RaftError(
            f"recovery of {own} is not needed: {heard.with_leader[0]} reports that the cluster"
            f" has a leader. {start}"
        )
    for name, address in heard.foreign:
        # Only trust addresses in MEMBERS: an unrelated server may have reused an old address.
        if stopped.members.get(name) == address:
            raise RaftError(
                f"{name} at {address} belongs to another cluster. If {name} was recovered,"
                f" rename {_describe_storage(stopped)}, start this service, and run `raft add"
                f" {own} {stopped.address}` on {name}. Otherwise, stop {name} or correct"
                " MEMBERS, and run this command again"
            )


def recover_node(make_node: Callable[[], object], *, confirmed: bool) -> CommandResult:
    """Call the user's node factory, intercept the node's construction, and `recover` instead."""
    outcomes: list[CommandResult | Exception] = []

    def handle(parts: NodeArguments | None) -> None:
        if outcomes:  # the factory caught the interception and is building a node again
            return
        try:
            if parts is None:
                raise RaftError(
                    "the function that builds the node calls recover_cluster itself. Nothing was"
                    " changed: start the service to let it recover, or remove its peers.json"
                )
            outcomes.append(recover(parts, confirmed=confirmed))
        except Exception as error:  # noqa: BLE001 - raised below, where user code cannot catch it
            outcomes.append(error)

    try:
        with intercepted(handle):
            make_node()
    except Exception:
        if not outcomes:  # an error after the interception comes from the factory's cleanup
            raise
    if not outcomes:
        raise RaftError(
            "the factory function did not create a node: it must call raft.Raft or open_node"
        )
    if isinstance(outcomes[0], Exception):
        raise outcomes[0]
    return outcomes[0]


def _describe_storage(stopped: NodeArguments) -> str:
    if isinstance(stopped.storage, Path):
        return str(stopped.storage)
    return f"the data folder of {stopped.config.local_id}"


def _inspect_storage(storage: Path | Stores) -> dict[str, Any]:
    return (
        inspect_data_directory(storage) if isinstance(storage, Path) else _inspect_stores(storage)
    )


def _recover_directory(stopped: NodeArguments, own: Server) -> None:
    """Recover the data directory of `open_node`, with `own` as the only member."""
    folder = stopped.storage
    if isinstance(folder, Stores):
        # Such a program often completes its state machine after `Raft(...)` returns. That code has
        # not run, so a replay of the log could silently give another state.
        raise RaftError(
            "--yes recovers only nodes of open_node, and this one is built from Raft(...). Nothing"
            f" was changed. To recover it, {_RUN_A_SCRIPT}"
        )
    validate_config(stopped.config)
    check_fsm(stopped.fsm)
    check_offline_bootstrap(Configuration([own]), own.id)
    with SQLiteStore(folder / "raft.db") as store, closing(open_log_store(folder, store)) as logs:
        stores = Stores(logs, store, FileSnapshotStore(folder))
        recover_stores(stopped.config, stopped.fsm, stores, Configuration([own]))


def recover(stopped: NodeArguments, *, confirmed: bool) -> CommandResult:
    """Recover a stopped server as a new single-node cluster, and return the next steps.

    Unless `confirmed` is set, change nothing and only describe the procedure.
    """
    report = _inspect_storage(stopped.storage)
    own = Server(stopped.config.local_id, stopped.address)
    others = [each for each in report["members"] if each["id"] != own.id]
    names = ", ".join(each["id"] for each in others)
    if not report["last_index"]:
        raise RaftError(f"{_describe_storage(stopped)} is empty: there is nothing to recover")
    _check_quorum_lost(stopped, report)
    if not confirmed:
        is_hand_built = isinstance(stopped.storage, Stores)
        action = _RUN_A_SCRIPT if is_hand_built else "run this command again with --yes"
        text = (
            f"{own.id} has everything up to entry {report['last_index']} of term"
            f" {report['last_term']}. Its cluster has {len(others)} other members:"
            f" {names or '-'}.\n"
            "\n"
            "Recover only if a majority of members is permanently lost. Otherwise restart them.\n"
            "1. Stop all servers that are left, and run this command on each.\n"
            "2. Choose the one with the highest term, and among those the highest entry.\n"
            f"3. There, {action}. It makes a new cluster of that server alone.\n"
            "Entries stored only on the lost servers will be lost. Nothing was changed yet."
        )
        return CommandResult(text, {"id": own.id, "recovered": False, **report})
    _recover_directory(stopped, own)
    report = _inspect_storage(stopped.storage)
    if has_corruption(report) or report["members"] != [_server_to_dict(own)]:
        state = "; ".join(map(str.strip, describe(report).splitlines()))
        raise RaftError(f"recovery failed and left this state: {state}")
    steps = [
        f"{own.id} is a cluster of its own, with everything up to entry {report['last_index']}.",
        "1. Start its service.",
    ]
    if others:
        steps += [
            "2. Never start another member over its old folder, which may have commands that are"
            " missing here. On each, give that folder another name, and start the service.",
            "3. Then here, one after the other:",
            *(
                f"   raft add {each['id']} {stopped.members.get(each['id'], each['address'])}"
                for each in others
            ),
        ]
    return CommandResult("\n".join(steps), {"id": own.id, "recovered": True, **report})
