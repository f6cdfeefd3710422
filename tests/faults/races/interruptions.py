"""Interrupt every public call with signal handlers that raise an exception or call the node.

`make faults NAME=interrupts` repeats each call of `Raft`, `RaftClient` and the stores, and
interrupts it at a different point each time: first with an exception, as from Ctrl-C or a timeout,
and then with a reentrant call. The points are those where Python runs signal handlers: on function
entry, and after a call to a C function. Afterwards, the object must still work.

`--share` tests a random fraction of the points, and `--only` selects calls by name.

Exit status: 0 on success, 1 if a check failed.
"""

import argparse
import faulthandler
import io
import itertools
import logging
import random
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any

from raft import Config, InmemSink, Log, Observer, Raft, RaftError, SnapshotMeta
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import RestoreInProgressError, StoreError, StoreLockedError
from raft.snapshots import FileSnapshotStore, InmemSnapshotStore
from raft.stores import InmemStore, SegmentLog
from raft.testing.cluster import SCALE, Cluster, fast_config, wait_for
from raft.testing.contracts import CONFIGURATION, entries
from raft.testing.determinism import snapshot_bytes
from raft.testing.fsm import RecordingFSM
from raft.transport import InmemTransport
from raft.types import EMPTY_CONFIGURATION, LogType
from raftsqlite import SQLiteStore

SOON = 5.0 * SCALE  # seconds in which everything is answered
HUNG = 30.0 * SCALE  # seconds after which the process ends, and says where each thread is
BUDGET = 20_000  # bytes of commands that a node may hold: what gets lost is missed soon
NOT_CALLS = {"failure"}  # properties


class Interrupted(BaseException):
    """What the signal handler raises."""


class Machine(RecordingFSM):
    """Answers questions, can be compared, and remembers little: it gets many large commands."""

    def apply(self, log: Log) -> int:
        """Forget what came long ago."""
        answer = super().apply(log)
        self._logs = self._logs[-5:]
        return answer

    def query(self, question: bytes) -> bytes:
        """Return the question."""
        return question

    def digest(self) -> bytes:
        """Return the same everywhere."""
        return b"same"


@dataclass
class World:
    """Objects of one class, and what can be done with them."""

    name: str
    kind: type[Any]
    calls: dict[str, Callable[[], Any]]
    go_on: Callable[[], Any]
    """Uses the object after an interruption; raises if it does not work."""
    handle: Callable[[], Any] | None = None
    """What a signal handler does; None if it may not use such an object."""

    def missing(self) -> set[str]:
        """Return the public methods that are not called."""
        public = {name for name in dir(self.kind) if not name.startswith("_")}
        return public - NOT_CALLS - {name.partition(" ")[0] for name in self.calls}


type Make = Callable[[ExitStack, Path], World]


@dataclass
class Found:
    """What came out."""

    points: Counter[str] = field(default_factory=Counter)
    handlers: Counter[str] = field(default_factory=Counter)
    calls: Counter[str] = field(default_factory=Counter)
    faults: list[str] = field(default_factory=list)


def interrupt(
    call: Callable[[], Any], at: int, act: Callable[[], Any]
) -> tuple[str, Exception | None]:
    """Make a call, and do something at its n-th point.

    Return where that was, "" for nowhere, and what went wrong there.
    """
    steps = itertools.count(1)
    place, failure = "", None

    def look(frame: FrameType, event: str, function: object) -> None:
        nonlocal place, failure
        name = getattr(function, "__name__", "")
        # No handler comes between a lock and its `with`.
        is_with = name in ("__enter__", "__exit__")
        if (event == "call" or (event == "c_return" and not is_with)) and next(steps) == at:
            sys.setprofile(None)
            place = f"{frame.f_code.co_filename}:{frame.f_lineno} {frame.f_code.co_name} {name}"
            try:
                act()
            except Exception as error:  # noqa: BLE001 - whatever it is, it is told
                failure = error

    sys.setprofile(look)
    try:
        call()
    except Interrupted, RaftError, TimeoutError, OSError:
        pass
    finally:
        sys.setprofile(None)
    return place, failure


def raise_interrupted() -> None:
    """Do what a time limit does."""
    raise Interrupted


def walk(world: World, found: Found, chance: random.Random, share: float, only: str) -> None:
    """Interrupt all calls of a world at their points, or at a share of them."""
    for name, call in world.calls.items():
        if only not in f"{world.name}.{name}":
            continue
        found.calls[world.name] += 1
        for act, counted in ((raise_interrupted, found.points), (world.handle, found.handlers)):
            at = 0
            while act is not None:
                at += 1 if share == 1 else int(chance.expovariate(share)) + 1
                faulthandler.dump_traceback_later(HUNG, exit=True)
                place = ""
                try:
                    place, error = interrupt(call, at, act)
                    if error is not None:
                        raise error
                    world.go_on()
                except Exception as error:  # noqa: BLE001 - whatever it is, it is told
                    how = "raising" if act is raise_interrupted else "calling"
                    found.faults.append(f"{world.name}.{name}: {how} at {place}: {error!r}")
                    if len(found.faults) > 20:
                        return
                if not place:
                    break
                counted[world.name] += 1


# ---- nodes ----


def configure(config: Config) -> None:
    """Have everything in a node that callers come by."""
    config.max_pending_bytes = config.max_command_bytes = BUDGET
    config.metrics = InmemSink()


def restore(node: Raft, wait: float) -> None:
    """Have a cluster start over, with nothing."""
    data = snapshot_bytes(RecordingFSM())
    node.restore(SnapshotMeta("", 1, 1, EMPTY_CONFIGURATION, 1, len(data)), io.BytesIO(data), wait)


def call_soon(node: Raft, command: bytes) -> None:
    """Have a command applied, after a restore that goes on although its caller has left."""

    def is_applied() -> bool:
        with suppress(RestoreInProgressError):
            node.call(command, SOON)
            return True
        return False

    wait_for(is_applied, what="the end of a restore")


def calls_of(node: Raft) -> dict[str, Callable[[], Any]]:
    """Return all calls of a node, but for the one that ends it."""
    observer = Observer(None)
    wait = SOON
    log = Log(0, 0, LogType.COMMAND, b"x", b"more")
    return {
        "call": lambda: node.call(b"x", wait),
        "apply": lambda: node.apply(b"x" * 1000, wait),
        "apply and wait": lambda: node.apply(b"x", wait).result(wait),
        "apply and call back": lambda: node.apply(b"x", wait).add_done_callback(str),
        "apply_log": lambda: node.apply_log(log, wait).result(wait),
        "barrier": lambda: node.barrier(wait).result(wait),
        "bootstrap_cluster": lambda: node.bootstrap_cluster(EMPTY_CONFIGURATION).exception(wait),
        "add_voter": lambda: node.add_voter("n1", "n1:1", 0, wait).exception(wait),
        "add_nonvoter": lambda: node.add_nonvoter("n9", "n9:1", 0, wait).exception(wait),
        "demote_voter": lambda: node.demote_voter("n9", 0, wait).exception(wait),
        "remove_server": lambda: node.remove_server("n9", 0, wait).exception(wait),
        "get_configuration": lambda: node.get_configuration().result(wait),
        "verify_leader": lambda: node.verify_leader().exception(wait),
        "read_barrier": lambda: node.read_barrier(wait).exception(wait),
        "query": lambda: node.query(b"x", wait),
        "query as it is": lambda: node.query(b"x", wait, is_consistent=False),
        "watch": lambda: node.watch(b"x").get(),
        "compare_replicas": lambda: node.compare_replicas(wait),
        "time_write": lambda: node.time_write(wait),
        "leadership_transfer": lambda: node.leadership_transfer_to_server("n1", "n1:1").exception(),
        "leadership_transfer_to_server": lambda: node.leadership_transfer_to_server("n9", "n9:1"),
        "wait_for_leader": lambda: node.wait_for_leader(wait),
        "leader_with_id": node.leader_with_id,
        "leader_ch": node.leader_ch,
        "snapshot": lambda: node.snapshot().exception(wait),
        "restore": lambda: restore(node, wait),
        "state": node.state,
        "current_term": node.current_term,
        "last_index": node.last_index,
        "commit_index": node.commit_index,
        "applied_index": node.applied_index,
        "last_contact": node.last_contact,
        "cluster_id": node.cluster_id,
        "peers": node.peers,
        "stats": node.stats,
        "store_stats": node.store_stats,
        "explain": node.explain,
        "is_ready": node.is_ready,
        "history": node.history,
        "reload_config": lambda: node.reload_config(node.reloadable_config()),
        "reload_all": lambda: node.reload_all({"trailing_logs": 100}),
        "reload_certificates": node.reload_certificates,
        "reloadable_config": node.reloadable_config,
        "register_observer": lambda: node.register_observer(observer),
        "deregister_observer": lambda: node.deregister_observer(observer),
    }


def a_node(is_leader: bool) -> Make:
    """Return what makes a cluster and takes one of its nodes."""

    def make(stack: ExitStack, _: Path) -> World:
        count = 1 if is_leader else 2
        cluster = stack.enter_context(Cluster(count, make_fsm=Machine, configure=configure))
        leader = cluster.leader()
        node = leader.node if is_leader else cluster.followers()[0].node

        def go_on() -> None:
            call_soon(node, b"x" * (BUDGET - 1000))  # all bytes were given back
            node.query(b"x", SOON)

        def handle() -> None:
            call_soon(node, b"from a handler")
            node.query(b"x", SOON, is_consistent=False)

        name = "Raft, leading" if is_leader else "Raft, following"
        calls = calls_of(node) | {"shutdown": lambda: None}  # see `Lives`
        return World(name, Raft, calls, go_on, handle)

    return make


def a_life(_: ExitStack, __: Path) -> World:
    """Return a node that is started and shut down all the time, over the same stores."""
    store, snapshots = InmemStore(), InmemSnapshotStore()

    def live() -> None:
        transport = InmemTransport("n1:1")
        node = Raft(fast_config("n1"), Machine(), store, store, snapshots, transport)
        try:
            node.shutdown().result(SOON)
        except Interrupted:
            node.shutdown().result(SOON)
            raise

    def live_again() -> None:
        def lives() -> bool:
            with suppress(StoreLockedError):  # what was interrupted is still ending
                live()
                return True
            return False

        wait_for(lives, what="the end of a node")

    return World("Raft, start and end", Raft, {"shutdown": live}, live_again)


def a_client(stack: ExitStack, folder: Path) -> World:
    """Return a client of a node in this process."""
    node = stack.enter_context(Cluster(1, make_fsm=Machine, configure=configure)).leader().node
    address = f"unix://{folder}/raft.sock"
    stack.enter_context(Endpoint(node, address))
    client = stack.enter_context(RaftClient(address))
    backups = itertools.count()

    def connect_again() -> None:
        client._connection.close()
        client.call(b"x", SOON)

    def close_another() -> None:
        with RaftClient(address) as another:
            another.call(b"x", SOON)

    calls = {
        "call": lambda: client.call(b"x", SOON),
        "call a node that was restarted": connect_again,
        "apply": lambda: client.apply(b"x", SOON).result(SOON),
        "barrier": lambda: client.barrier(SOON).result(SOON),
        "read_barrier": lambda: client.read_barrier(SOON).result(SOON),
        "query": lambda: client.query(b"x", SOON),
        "watch": lambda: client.watch(b"x").get(),
        "reload_config": lambda: client.reload_config(client.reloadable_config()),
        "reload_all": lambda: client.reload_all({"trailing_logs": 100}),
        "reload": lambda: client.reload(None),  # type: ignore[arg-type]
        "add_voter": lambda: client.add_voter("n1", "n1:1", timeout=SOON),
        "add_nonvoter": lambda: client.add_nonvoter("n1", "n1:1", timeout=SOON),
        "demote_voter": lambda: client.demote_voter("n9", timeout=SOON),
        "remove_server": lambda: client.remove_server("n9", timeout=SOON),
        "leadership_transfer": lambda: client.leadership_transfer("n9"),
        "describe_state": client.describe_state,
        "save_backup": lambda: client.save_backup(f"{folder}/{next(backups)}"),
        "restore_backup": lambda: client.restore_backup(f"{folder}/none"),
        "state": client.state,
        "wait_for_leader": lambda: client.wait_for_leader(SOON),
        "bootstrap_cluster": lambda: client.bootstrap_cluster(CONFIGURATION),
        "close": close_another,
    }
    for name in ("stats", "store_stats", "explain", "peers", "is_ready", "history"):
        calls[name] = getattr(client, name)
    for name in ("leader_with_id", "get_configuration", "reloadable_config", "snapshot"):
        calls[name] = getattr(client, name)
    for name in ("compare_replicas", "time_write"):
        calls[name] = getattr(client, name)

    def use() -> None:
        client.call(b"x" * (BUDGET - 1000), SOON)

    return World("RaftClient", RaftClient, calls, use, lambda: client.call(b"x", SOON))


# ---- stores ----


def calls_of_log(store: Any) -> dict[str, Callable[[], Any]]:
    """Return the calls of a `LogStore`."""
    logs = entries(1, 5)
    return {
        "store_logs": lambda: store.store_logs(logs),
        "store_log": lambda: store.store_log(logs[-1]),
        "first_index": store.first_index,
        "last_index": store.last_index,
        "get_log": lambda: store.get_log(2),
        "get_range": lambda: store.get_range(1, 5, 10_000),
        "replace_suffix": lambda: store.replace_suffix(4, logs[3:]),
        "delete_range": lambda: store.delete_range(1, 1),
        "stage_commit_index": lambda: store.stage_commit_index(3),
        "get_commit_index": store.get_commit_index,
    }


def calls_of_keys(store: Any) -> dict[str, Callable[[], Any]]:
    """Return the calls of a `StableStore`."""
    return {
        "set": lambda: store.set(b"key", b"value"),
        "get": lambda: store.get(b"key"),
        "set_uint64": lambda: store.set_uint64(b"key", 3),
        "get_uint64": lambda: store.get_uint64(b"key"),
    }


def use_log(store: Any) -> None:
    """Write a log and read it, after `reopen` if an interrupted write left doubts."""
    logs = entries(1, 5)
    try:
        store.replace_suffix(1, logs)
    except StoreError:
        store.reopen()
        store.replace_suffix(1, logs)
    if store.get_range(1, 5, 10_000) != logs:
        raise AssertionError("the log is not what was written")


def an_sqlite_store(stack: ExitStack, folder: Path) -> World:
    """Return a store for one that is opened and closed all the time, and one that is open."""
    store = stack.enter_context(SQLiteStore(folder / "raft.db", unsafe_no_sync=True))
    backups = itertools.count()

    def open_and_close() -> None:
        with SQLiteStore(folder / "another.db", unsafe_no_sync=True, lock_timeout=SOON):
            pass

    def go_on() -> None:
        use_log(store)
        store.set(b"after", b"that")
        open_and_close()

    calls = calls_of_log(store) | calls_of_keys(store)
    calls |= {name: getattr(store, name) for name in ("maintain", "is_full", "stats", "check")}
    calls["backup"] = lambda: store.backup(folder / f"copy{next(backups)}")
    calls["copy_for_recovery"] = lambda: store.copy_for_recovery(tempfile.mkdtemp(dir=folder))
    calls["reopen"] = store.reopen
    calls["close"] = open_and_close
    return World("SQLiteStore", SQLiteStore, calls, go_on)


def a_store_in_use(stack: ExitStack, folder: Path) -> World:
    """Return the store of a running node, which a program may look at."""
    store = stack.enter_context(SQLiteStore(folder / "raft.db", unsafe_no_sync=True))
    cluster = stack.enter_context(Cluster(0, bootstrap=False, make_fsm=Machine))
    cluster.add(logs=store, stable=store)
    cluster.bootstrap()
    node = cluster.leader().node
    backups = itertools.count()
    calls = {
        "stats": store.stats,
        "check": store.check,
        "backup": lambda: store.backup(folder / f"live{next(backups)}"),
    }

    def use() -> None:
        node.call(b"x", SOON)

    return World("SQLiteStore, in use", SQLiteStore, calls, use, use)


def a_segment_log(stack: ExitStack, folder: Path) -> World:
    """Return a `SegmentLog`."""
    stable = InmemStore()
    log = stack.enter_context(SegmentLog(folder / "log", InmemStore()))

    def open_and_close() -> None:
        with SegmentLog(folder / "another", stable):
            pass

    calls = calls_of_log(log) | {"close": open_and_close}
    calls |= {name: getattr(log, name) for name in ("is_monotonic", "maintain", "stats", "reopen")}
    calls["copy_for_recovery"] = lambda: log.copy_for_recovery(tempfile.mkdtemp(dir=folder))
    return World("SegmentLog", SegmentLog, calls, lambda: (use_log(log), open_and_close()))


def a_store_in_memory(_: ExitStack, __: Path) -> World:
    """Return an `InmemStore`."""
    store = InmemStore()
    return World(
        "InmemStore",
        InmemStore,
        calls_of_log(store) | calls_of_keys(store),
        lambda: (use_log(store), store.set(b"after", b"that")),
    )


def snapshots(kind: type[Any], make: Callable[[Path], Any]) -> Make:
    """Return what makes a snapshot store."""

    def take(store: Any) -> str:
        sink = store.create(1, 9, 3, CONFIGURATION, 2)
        sink.write(b"state")
        sink.close()
        return str(sink.id())

    def world(_: ExitStack, folder: Path) -> World:
        store = make(folder)
        take(store)

        def newest() -> str:
            return str(store.list()[0].id)

        def read() -> None:
            _, reader = store.open(newest())
            with closing(reader):
                if reader.read(100) != b"state":
                    raise AssertionError("the snapshot is not what was written")

        def go_on() -> None:
            if take(store) != newest():
                raise AssertionError("the snapshot is not listed")
            read()
            # Calls list these folders, so leftovers would add points without end.
            for abandoned in (*folder.glob("snapshots/*.tmp"), *folder.glob("before-recovery-*")):
                shutil.rmtree(abandoned)

        calls = {
            "create": lambda: take(store),
            "list": store.list,
            "open": read,
            "settle": lambda: store.settle(newest()),
            "remove": lambda: store.remove(take(store)),
        }
        if kind is FileSnapshotStore:
            calls["keep_recovery_copy"] = lambda: store.keep_recovery_copy([])
            calls |= {"reap_snapshots": store.reap_snapshots, "lost": lambda: store.lost}
            calls |= {"check_room": lambda: store.check_room(1), "publish": lambda: take(store)}
            calls |= {"open_partially": lambda: store.open_partially(newest())[1].close()}
            calls |= {
                "write_commit_record": lambda: store.write_commit_record(b"record"),
                "read_commit_record": store.read_commit_record,
                "close_commit_record": store.close_commit_record,
                "save_lost_entries": lambda: store.save_lost_entries("1-2", [b"{}\n"]),
                "lost_entry_files": store.lost_entry_files,
            }
        return World(kind.__name__, kind, calls, go_on)

    return world


WORLDS: list[Make] = [
    a_node(is_leader=True),
    a_node(is_leader=False),
    a_life,
    a_client,
    an_sqlite_store,
    a_store_in_use,
    a_segment_log,
    a_store_in_memory,
    snapshots(FileSnapshotStore, lambda folder: FileSnapshotStore(folder, retain=2)),
    snapshots(InmemSnapshotStore, lambda _: InmemSnapshotStore()),
]


def wait_for_abandoned_work() -> None:
    """Wait for the threads of interrupted calls, which may still create files."""
    wait_for(lambda: all(each.name != "raft-aside" for each in threading.enumerate()))


def walk_all(share: float, seed: int = 0, only: str = "") -> Found:
    """Interrupt all calls of all classes."""
    found, left_out = Found(), {}
    for make in WORLDS:
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            stack.callback(wait_for_abandoned_work)
            world = make(stack, Path(folder))
            walk(world, found, random.Random(seed), share, only)
            left_out[world.kind] = left_out.get(world.kind, world.missing()) & world.missing()
    for kind, names in left_out.items():
        found.faults += [f"{kind.__name__}.{name} is not called here" for name in names]
    return found


def main() -> int:
    """Walk as the command line says."""
    parser = argparse.ArgumentParser(
        prog="make faults NAME=interrupts", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--share", type=float, default=1.0, help="of the points, by chance")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--only", default="", help="calls whose class or name has this in it")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    begun = time.monotonic()
    found = walk_all(options.share, options.seed, options.only)
    for fault in found.faults:
        print("FAULT", fault)
    for name, calls in found.calls.items():
        print(f"{name}: calls={calls} raised={found.points[name]} handled={found.handlers[name]}")
    print(f"seconds={time.monotonic() - begun:.0f} faults={len(found.faults)}")
    return bool(found.faults)


if __name__ == "__main__":
    sys.exit(main())
