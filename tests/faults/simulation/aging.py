"""Ages a simulated cluster that has real stores, and measures everything that its voters keep."""

import gc
import logging
import sqlite3
from collections import Counter, deque
from dataclasses import fields
from functools import partial
from types import CodeType, FrameType, FunctionType, ModuleType

from prometheus_client import generate_latest

from benchmarks.fleet.simulated import VOTERS, Fleet, Total
from raft import Config, FileSnapshotStore, Log, Raft, RaftState
from raft.prometheus import PrometheusSink
from raft.sessions import SHARED_MACHINE_LIMIT, encode_limits, encode_open_session
from raft.shared import SharedMachine
from raft.snapshots.inmem import InmemSnapshotStore
from raft.stores.inmem import InmemStore
from raft.testing.simulation.runtime import SimRuntime
from raft.testing.simulation.transport import SimTransport
from raftsqlite import SQLiteStore

_LIFETIME = 2.0  # seconds, of sessions and operation ids
_GAUGE_INTERVAL = 10.0
_SLOW_SECONDS = 0.1  # that a slow command takes, so that the next ones wait in the leader's line
_CONTAINERS = (dict, list, set, frozenset, tuple, deque)
_NOT_STATE = (type, ModuleType, CodeType, FrameType, logging.Logger, sqlite3.Connection)
_HARNESS_MODULES = ("raft.testing", "greenlet", "tests", "benchmarks", "prometheus_client")


def count_items(root):
    """Count the items in all containers that `root` keeps alive, by their owning attribute."""
    counts, seen, todo = Counter(), {id(root)}, deque([(root, "")])
    while todo:
        each, owner = todo.popleft()
        kind = type(each)
        if isinstance(each, _CONTAINERS):
            counts[owner] += len(each)
        children = []
        if kind.__module__.startswith("raft") and not isinstance(each, tuple):
            slots = [name for base in kind.__mro__ for name in getattr(base, "__slots__", ())]
            for name in (*getattr(each, "__dict__", ()), *slots):
                label, value = f"{kind.__name__}.{name}", getattr(each, name, None)
                children.append((value, label))
                if isinstance(value, bytearray):
                    counts[label] += len(value)
            seen.add(id(getattr(each, "__dict__", None)))
        referents = each.__closure__ if kind is FunctionType else gc.get_referents(each)
        for child, label in (*children, *((child, owner) for child in referents or ())):
            is_harness = str(type(child).__module__).startswith(_HARNESS_MODULES)
            if id(child) not in seen and not isinstance(child, _NOT_STATE) and not is_harness:
                seen.add(id(child))
                todo.append((child, label))
    return counts


class _Machine(Total):
    def __init__(self, scheduler):
        self._scheduler = scheduler

    def apply(self, log):
        if log.data == b"slow":
            self._scheduler.sleep(_SLOW_SECONDS)
        return super().apply(log)

    def snapshot(self):
        return b"%020d" % self.total


class AgingCluster(Fleet):
    """Three voters with folders and metrics. Call the methods from the story that `run` plays."""

    def __init__(self, folder):
        super().__init__(release="release-0000", trailing_logs=16)
        self.voters, self._folder, self._stores, self._sinks = list(VOTERS), folder, {}, {}
        self._names = 0
        self.hosts_with_receipts = set()  # whose calls have waited in the leader's line
        self._message_bytes = Counter()
        self._pack, self.network.pack = self.network.pack, self._measure_and_pack

    def _measure_and_pack(self, request, *arguments):
        for field in fields(request):
            value = getattr(request, field.name)
            if isinstance(value, bytes | tuple) and field.name != "entries":
                key = f"{type(request).__name__}.{field.name}"
                self._message_bytes[key] = max(self._message_bytes[key], len(repr(value)))
        return self._pack(request, *arguments)

    def _new_name(self, prefix):
        self._names += 1
        return f"{prefix}-{self._names:04}"

    @property
    def leader(self):
        def leaders():
            return [i for i, node in self.nodes.items() if node.state() is RaftState.LEADER]

        self.wait_until(leaders)
        return leaders()[0]

    @property
    def followers(self):
        return [name for name in self.voters if name != self.leader]

    def start(self, name):
        process = self.processes[name] = SimRuntime(self.scheduler, name)
        config, path = Config(name, **self._settings), self._folder / name
        if name in self.voters:
            store = SQLiteStore(path / "raft.db", unsafe_no_sync=True, reserve_bytes=0)
            snapshots = FileSnapshotStore(path, keep_free=0, runtime=process)
            self._stores[name] = store
            config.metrics = self._sinks[name] = PrometheusSink(name)
        else:
            store, snapshots = InmemStore(), InmemSnapshotStore()
        machine = SharedMachine(_Machine(self.scheduler), lifetime=_LIFETIME)
        parts = config, machine, store, store, snapshots, SimTransport(self.network, process, name)
        self.nodes[name] = self._call(name, lambda: Raft(*parts, runtime=process))

    def stop(self, name):
        super().stop(name)
        del self.nodes[name]
        if name in self._stores:
            self._stores.pop(name).close()

    def write(self, name, **options):
        self.on(name, lambda node: node.call(b"command", 60.0, **options))

    # ---- events ----

    def deploy(self):
        self._settings["release"] = release = self._new_name("release")
        for name in self.voters:
            self.stop(name)
            self.start(name)
            self.wait_until(self.nodes[name].is_ready)
        self.wait_until(lambda: all(self.is_active(name, release) for name in self.voters))
        self.write(self.leader)

    def elect(self):
        self.on(self.leader, lambda node: node.leadership_transfer().result(30))
        self.write(self.leader)

    def replace_voter(self):
        old, new = self.followers[0], self._new_name("voter")
        self.voters[self.voters.index(old)] = new
        self.start(new)
        self.on(self.leader, lambda node: node.add_voter(new, new, catch_up=True).result(60))
        self.write(new)
        self._remove(old)

    def visit(self):
        """Let a new host join, read, send more than the leader takes at once, and leave."""
        self.start(name := self._new_name("host"))
        self.on(self.leader, lambda node: node.add_nonvoter(name, name).result(30))
        self.on(name, lambda node: node.read_barrier(30).result(30))
        call, callers = partial(self.nodes[name].call, b"slow", 60.0), []
        for _ in range(12):
            callers.append(self.processes[name].spawn(f"{name}-caller", call))
            self.scheduler.sleep(_SLOW_SECONDS / 4)
        for caller in callers:
            caller.join()
        if name in self.nodes[self.leader]._core.receipts._by_member:
            self.hosts_with_receipts.add(name)
        self._remove(name)

    def _remove(self, name):
        self.on(self.leader, lambda node: node.remove_server(name).result(30))
        self.scheduler.sleep(0.01)  # until the server knows of its removal
        self.stop(name)

    def serve_clients(self):
        """Give each voter a client that opens a session and exits, and a call with a new id."""
        for name in self.voters:
            header = encode_open_session(name, self.scheduler.rng.randbytes(4), _LIFETIME)
            entry = Log(0, 0, data=encode_limits(SHARED_MACHINE_LIMIT, 0), extensions=header)
            self.on(self.leader, lambda node, entry=entry: node.apply_log(entry).result(30))
            self.write(name, operation_id=self._new_name("order"))

    def age(self, events):
        """Play each kind of event `events` times. The last kinds all fall into one term."""
        for event in self.deploy, self.elect, self.replace_voter, self.visit, self.serve_clients:
            for _ in range(events):
                event()
                self._snapshot([self.leader])

    def _snapshot(self, names):
        self.write(self.leader)
        self.scheduler.sleep(0.15)  # until the followers have applied that
        for name in names:
            self.on(name, lambda node: node.snapshot().result(30))

    # ---- measuring ----

    def measure(self):
        """Return the largest count of items, and of bytes, that any voter has of each thing."""
        gc.collect()
        self._message_bytes.clear()
        self.visit()
        self.scheduler.sleep(2 * _GAUGE_INTERVAL)
        for _ in range(2):  # that many are retained
            self._snapshot(self.voters)
        self.scheduler.sleep(1.0)
        items, sizes = Counter(), self._message_bytes.copy()
        for name in self.voters:
            items |= count_items(self.nodes[name])
            items |= {"metrics": generate_latest(self._sinks[name].registry).count(b"peer_id=")}
            items |= {"files": len(list((self._folder / name).rglob("*")))}
            sizes |= self._stored_bytes(name)
        return items, sizes

    def _stored_bytes(self, name):
        folder, store, sizes = self._folder / name, self._stores[name], Counter()
        for path in folder.rglob("*"):
            if path.is_file() and not path.name.startswith("raft.db"):
                sizes[f"folder: {path.relative_to(folder).parts[0]}"] += path.stat().st_size
        # The kept states count as files. Their size is that of a snapshot at an arbitrary moment.
        del sizes["folder: before-switch"]
        sizes["folder: raft.db"] = store.stats()["live_bytes"]  # the rest is reused
        with store._database.lock, store._database.reading() as connection:
            for key, size in connection.execute("SELECT key, length(value) FROM stable").fetchall():
                sizes[f"stable store: {key.decode()}"] = size
        return sizes
