"""`raft inspect` and `raft recover`: examine a stopped server, and recover from quorum loss.

`inspect` reads a data directory created by `open_node`. `recover` also supports the stores of a
node that the application builds with `Raft(...)`.
"""

from __future__ import annotations

import csv
import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any, TextIO

from raft.bootstrap import recover_stores
from raft.cli.admin import Answer, for_json
from raft.config import validate_config
from raft.engine.fsm.faults import halted_at
from raft.engine.fsm.validation import check_fsm
from raft.engine.lifecycle.bootstrap import check_offline
from raft.engine.lifecycle.interception import NodeParts, Stores, intercepted
from raft.engine.lifecycle.startup import usable_snapshots
from raft.engine.log.corruption import read_damage, replaced_by
from raft.engine.membership.configurations import configuration_of
from raft.engine.state import HardState, load_cluster_id
from raft.errors import RaftError, SnapshotError, StoreError, StoreLockedError
from raft.folder import log_in
from raft.interfaces import LogStore, SnapshotStore, StableStore, WithClose, WithIdentity
from raft.messages import RPCHeader
from raft.service.peer_probe import Heard, ask_everybody, describe_later
from raft.snapshots import FileSnapshotStore
from raft.stores import SegmentLog
from raft.transport import TCPTransport
from raft.types import Configuration, Log, Server, SnapshotMeta, one_line
from raftsqlite import SQLiteStore

_PIECE = 4 << 20  # maximum bytes of log entries per read
# Treat a disk with fewer free blocks than this as full. SQLite needs some space even to read.
_ROOM = 64
_COLUMNS = "index", "term", "type", "appended_at", "data", "extensions"
# Matches where a spreadsheet would see the start of a formula. In many locales, spreadsheets also
# split cells at semicolons.
_FORMULA = re.compile(r'(^|;)(?=[ "]*[-+=@])')


def look_into(folder: Path) -> dict[str, Any]:
    """Read and verify a data directory without modifying it; return a JSON-serializable report."""
    snapshots = FileSnapshotStore(folder, read_only=True)
    with _opened(folder) as (store, logs):
        return _look_into_stores(Stores(logs, store, snapshots))


def _look_into_stores(stores: Stores) -> dict[str, Any]:
    logs, store, snapshots = stores
    hard_state = HardState.load(store)
    usable = usable_snapshots(snapshots.list(), logs, replaced_by(store))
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
        "members": [_member(server) for server in members.servers],
        "members_since": since,
        "snapshots": [_snapshot(snapshots, meta) for meta in usable],
        "damaged_entries": damaged,
        "damage": _damage(store),
        "must_reach": read_damage(store).index,
        "halted_at": halted_at(store),
    }


@contextmanager
def _opened(folder: Path) -> Iterator[tuple[SQLiteStore, SQLiteStore | SegmentLog]]:
    """Open the stable store and the log store of a data directory read-only.

    Raises `StoreError` if the directory has no store, or if a running node has locked it.
    """
    if not (folder / "raft.db").exists():
        raise StoreError(f"{folder} has no raft.db: give the folder that open_node was given")
    try:
        with (
            SQLiteStore(folder / "raft.db", read_only=True) as store,
            closing(log_in(folder, store, read_only=True)) as logs,
        ):
            yield store, logs
    except StoreLockedError as error:
        raise StoreLockedError(
            f"a running node is using {folder}: stop its service, and run this again. `raft status`"
            " and `raft backup` work while the node is running"
        ) from error
    except StoreError as error:
        if "disk I/O error" in str(error) and os.statvfs(folder).f_bavail < _ROOM:
            raise StoreError(f"the disk of {folder} is full: make room, and try again") from error
        raise


def write_log(folder: Path, file: TextIO) -> None:
    """Export the log of a data directory as CSV. Data that is not UTF-8 is written as hex.

    Entries may contain untrusted user input, so control characters are escaped, and anything that a
    spreadsheet would evaluate as a formula is prefixed with an apostrophe.
    """

    def show(data: bytes) -> str:
        try:
            return _FORMULA.sub(r"\1'", one_line(data.decode()))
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
            return for_json(data)

    for row in _rows(folder, show):
        print(json.dumps(dict(zip(_COLUMNS, row, strict=True))), file=file)


def _rows(folder: Path, show: Callable[[bytes], object]) -> Iterator[tuple[object, ...]]:
    with _opened(folder) as (_, logs):
        for log in _entries(logs):
            name, at = log.type.name.lower(), log.appended_at
            yield log.index, log.term, name, at, show(log.data), show(log.extensions)


def _damage(store: StableStore) -> str:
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
            entries = logs.get_range(index, last, _PIECE)
        else:
            entries = [logs.get_log(index)]
        yield from entries
        index = entries[-1].index + 1


def _member(server: Server) -> dict[str, str]:
    return {"id": server.id, "address": server.address, "suffrage": server.suffrage.name.lower()}


def _snapshot(snapshots: SnapshotStore, meta: SnapshotMeta) -> dict[str, Any]:
    found = {"id": meta.id, "term": meta.term, "index": meta.index, "bytes": meta.size}
    try:
        snapshots.open(meta.id)[1].close()  # opening a snapshot reads and verifies all of its data
    except SnapshotError as error:
        return found | {"damage": str(error)}
    return found | {"damage": ""}


def is_damaged(found: Mapping[str, Any]) -> bool:
    """Return True if a report from `look_into` shows any corruption."""
    snapshots = any(each["damage"] for each in found["snapshots"])
    return bool(found["damaged_entries"] or found["damage"] or found["must_reach"] or snapshots)


def describe(found: Mapping[str, Any]) -> str:
    """Format a report from `look_into` as human-readable text."""
    vote = f", vote for {found['voted_for']}" if found["voted_for"] else ""
    lines = [
        f"ends with entry {found['last_index']} of term {found['last_term']}",
        f"cluster: {found['cluster_id'] or 'none yet'}",
        f"term: {found['term']}{vote}",
        f"members since entry {found['members_since']}:" if found["members"] else "no members yet",
        *(f"  {each['id']} {each['address']} {each['suffrage']}" for each in found["members"]),
        f"log: from entry {found['first_index']} on" if found["first_index"] else "log: empty",
    ]
    for each in found["snapshots"]:
        state = each["damage"] or f"{each['bytes']} bytes, intact"
        lines.append(f"snapshot up to entry {each['index']}: {state}")
    if found["damaged_entries"]:
        count, first = len(found["damaged_entries"]), found["damaged_entries"][0]
        lines.append(
            f"damaged entries: {count}, the first is {first}. Start the server: it refetches them"
            " from the leader"
        )
    if found["must_reach"]:
        lines.append(
            f"damage has cut the log short: it reached entry {found['must_reach']}. Start the"
            " server: it refetches the rest from the leader"
        )
    if found["damage"]:
        lines.append(found["damage"])
    if found["halted_at"]:
        lines.append(f"the state machine has halted the node at entry {found['halted_at']}")
    return "\n".join(map(one_line, lines))


def _ask(stopped: NodeParts, found: Mapping[str, Any]) -> Heard:
    """Probe the other servers for their view of the cluster.

    Use the addresses from both the stored configuration and MEMBERS, since either may be stale.
    """
    own = RPCHeader(stopped.config.local_id, stopped.address)
    named = [(each["id"], each["address"]) for each in found["members"]]
    transport = stopped.transport or TCPTransport("127.0.0.1:0")
    try:
        if isinstance(transport, WithIdentity):
            transport.identify(own.id, lambda: found["cluster_id"])
        return ask_everybody(transport, own, [*stopped.members.items(), *named])
    finally:
        if isinstance(transport, WithClose):
            transport.close()


def _check_lost(stopped: NodeParts, found: Mapping[str, Any]) -> None:
    """Raise `RaftError` if recovery could create a second cluster (split brain).

    That is the case if this server's configuration is stale, the cluster has a leader or would
    regain its quorum with this server, or a member already belongs to another cluster.
    """
    heard, own = _ask(stopped, found), stopped.config.local_id
    last_resort = "If no leader is elected even then, stop the other servers and run this again"
    if later := heard.later_than(found["members_since"]):
        said = describe_later(own, stopped.address, *later)
        raise RaftError(f"{own} is out of date, and is not recovered. {said} {last_resort}")
    voters = [each["id"] for each in found["members"] if each["suffrage"] == "voter"]
    living = [name for name in voters if name in heard.voters]
    start = f"Start its service: `raft doctor` says what else is wrong. {last_resort}"
    if living and len({own, *living} & set(voters)) > len(voters) // 2:
        raise RaftError(
            f"no majority is lost: {', '.join(living)} of {', '.join(voters)} answer, and {own} is"
            f" here. {start}"
        )
    if heard.led:
        raise RaftError(
            f"no majority is lost: {heard.led[0]} knows a leader, and {own} is here. {start}"
        )
    for name, address in heard.foreign:
        # Only trust addresses in MEMBERS: an unrelated server may have reused an old address.
        if stopped.members.get(name) == address:
            raise RaftError(
                f"{name} at {address} belongs to another cluster. If it was recovered, give"
                f" {_place(stopped)} another name, start this service, and run `raft add {own}"
                f" {stopped.address}` there. If not, stop it or correct MEMBERS, and run this again"
            )


def recover_node(make_node: Callable[[], object], *, is_sure: bool) -> Answer:
    """Call the user's node factory, intercept the node's construction, and `recover` instead."""
    outcomes: list[Answer | Exception] = []

    def handle(parts: NodeParts | None) -> None:
        if outcomes:  # the factory caught the interception and is building a node again
            return
        try:
            if parts is None:
                raise RaftError(
                    "the function that builds the node calls recover_cluster itself. Nothing was"
                    " changed: start the service to let it recover, or remove its peers.json"
                )
            outcomes.append(recover(parts, is_sure=is_sure))
        except Exception as error:  # noqa: BLE001 - raised below, where user code cannot catch it
            outcomes.append(error)

    try:
        with intercepted(handle):
            make_node()
    except Exception:
        if not outcomes:  # an error after the interception comes from the factory's cleanup
            raise
    if not outcomes:
        raise RaftError("the function has built no node: it must call raft.Raft or open_node")
    if isinstance(outcomes[0], Exception):
        raise outcomes[0]
    return outcomes[0]


def _place(stopped: NodeParts) -> str:
    if isinstance(stopped.storage, Path):
        return str(stopped.storage)
    return f"the data folder of {stopped.config.local_id}"


def _look_at(storage: Path | Stores) -> dict[str, Any]:
    return look_into(storage) if isinstance(storage, Path) else _look_into_stores(storage)


@contextmanager
def _writable(storage: Path | Stores) -> Iterator[Stores]:
    if isinstance(storage, Stores):
        yield storage
        return
    with SQLiteStore(storage / "raft.db") as store, closing(log_in(storage, store)) as logs:
        yield Stores(logs, store, FileSnapshotStore(storage))


def recover(stopped: NodeParts, *, is_sure: bool) -> Answer:
    """Recover a stopped server as a new single-node cluster, and return the next steps.

    Unless `is_sure` is set, change nothing and only describe the procedure.
    """
    found = _look_at(stopped.storage)
    own = Server(stopped.config.local_id, stopped.address)
    others = [each for each in found["members"] if each["id"] != own.id]
    names = ", ".join(each["id"] for each in others)
    if not found["last_index"]:
        raise RaftError(f"{_place(stopped)} is empty: there is nothing to recover")
    _check_lost(stopped, found)
    if not is_sure:
        text = (
            f"{own.id} has everything up to entry {found['last_index']} of term"
            f" {found['last_term']}. Its cluster has {len(others)} other members: {names or '-'}.\n"
            "\n"
            "Recover only if a majority of members is permanently lost. Otherwise restart them.\n"
            "1. Stop all servers that are left, and run this command on each.\n"
            "2. Choose the one with the highest term, and among those the highest entry.\n"
            "3. There, run this command again with --yes. It makes a new cluster of that server"
            " alone.\n"
            "Entries stored only on the lost servers will be lost. Nothing was changed yet."
        )
        return Answer(text, {"id": own.id, "recovered": False, **found})
    validate_config(stopped.config)
    check_fsm(stopped.fsm)
    check_offline(Configuration([own]), own.id)
    with _writable(stopped.storage) as stores:
        # An application that builds its own node often finishes initializing its state machine
        # after `Raft(...)` returns. The interception has skipped that code.
        strict = isinstance(stopped.storage, Stores)
        recover_stores(stopped.config, stopped.fsm, stores, Configuration([own]), strict=strict)
    found = _look_at(stopped.storage)
    if is_damaged(found) or found["members"] != [_member(own)]:
        raise RaftError(f"recovery failed and left this state:\n{describe(found)}")
    steps = [
        f"{own.id} is a cluster of its own, with everything up to entry {found['last_index']}.",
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
    return Answer("\n".join(steps), {"id": own.id, "recovered": True, **found})
