"""A torture test server: one node with durable stores in its own process, with a client port.

    python -m tests.faults.torture.member SETTINGS

SETTINGS is a `SettingsUpdater` object as JSON. The process prints its port when it is ready. It
exits when stdin closes, so that it never outlives the test. Clients send one JSON request per line.
The response is {"ok": result}, {"refused": reason, "leader": id} if the request certainly had no
effect, or {"unknown": reason}.
"""

import ctypes
import json
import logging
import os
import socketserver
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import raft
from raft import (
    Config,
    Configuration,
    Log,
    NotAppliedError,
    Raft,
    RaftError,
    RaftState,
    Server,
    SnapshotReader,
    SnapshotSink,
)
from raft.endpoint import Endpoint
from raft.interfaces import LogStore
from raft.sessions import ExactlyOnce
from raft.shared import SharedMachine
from raft.snapshots import FileSnapshotStore
from raft.stores import SegmentLog
from raft.transport import TCPTransport
from raftsqlite import SQLiteStore

ENQUEUE_SECONDS = 0.5
ANSWER_SECONDS = 3.0
CHANGE_SECONDS = 10.0
WATCH_SECONDS = 0.2
STAMP = " was applied by "
SECRET = b"the secret of the torture test's TCP endpoints"
LIBC = ctypes.PyDLL(None)  # keeps the interpreter's lock during a call, unlike CDLL


@dataclass(frozen=True)
class Settings:
    """How a member runs; `links` names the port through which it reaches each other server."""

    id: str
    folder: str
    bind: str  # host:port where the links come in
    links: dict[str, int]
    timeout: float  # seconds of heartbeat and election timeout; 0 for the defaults
    reads_are_stale: bool = False  # a bug put in on purpose, which the bench must find
    has_segments: bool = False  # the log is in a `SegmentLog`
    has_go: bool = False  # there are Go servers (benchmarks/hashicorp): speak as they do
    has_parts: bool = False  # clients use `raft.shared`
    version: int = 0  # of the registers; those of version 0 are not a `VersionedFSM`
    has_bank: bool = False  # the state machine is the `SQLiteFSM` in `bank`
    release: str = ""  # `Config.release`; the registers are then `StampedRegisters`
    has_slow_snapshots: bool = False  # the registers are `SlowRegisters`, with or without a release
    tcp_address: str = ""  # of a second endpoint
    bug: str = ""  # to plant, from `slow_registers.BUGS`

    @property
    def address(self) -> str:
        """The address in configurations; nobody dials it, the links know the way."""
        return f"{self.id}:1"


class Registers:
    """Keys with values, and compare-and-set."""

    def __init__(self) -> None:
        self.values: dict[str, str] = {}  # all that a key has had, each after a space
        self.space = " "  # before the next value; its length depends on the version in use
        self.may_go_on = threading.Event()  # commands and questions hang unless it is set
        self.may_go_on.set()

    def get(self, key: str) -> str | None:
        """Return the value of a key, which is the last that it has had."""
        return self.values.get(key, "").rpartition(" ")[2] or None

    def apply(self, log: Log) -> bool:
        """Carry out `[key, value]` or `[key, value, expected]`; True unless it was not expected."""
        self.may_go_on.wait()
        key, value, *expected = json.loads(log.data)
        if expected and self.get(key) != expected[0]:
            return False
        self.values[key] = f"{self.values.get(key, '')}{self.space}{value}"
        return True

    def query(self, question: bytes) -> str | None:
        """Return the value of a key."""
        self.may_go_on.wait()
        return self.get(question.decode())

    def snapshot(self) -> RegistersSnapshot:
        """Return a copy."""
        return RegistersSnapshot(dict(self.values))

    def restore(self, reader: SnapshotReader) -> None:
        """Replace all by a copy."""
        pieces = []
        while piece := reader.read(1 << 20):
            pieces.append(piece)
        self.values = json.loads(b"".join(pieces))


class StampedRegisters(Registers):
    """Registers whose results and state say which release applied each write, at which index."""

    def __init__(self, release: str) -> None:
        super().__init__()
        self._release = release

    def apply(self, log: Log) -> bool | str:
        """Return the stamp in place of True, and keep it as a key without values."""
        if not super().apply(log):
            return False
        stamp = f"{self._release}@{log.index}"
        self.values[f"{json.loads(log.data)[1]}{STAMP}{stamp}"] = ""
        return stamp


def registers_of(known: int) -> Registers:
    """Return the registers of a program. States differ if two versions apply the same command."""
    if not known:
        return Registers()

    class VersionedRegisters(Registers, raft.VersionedFSM):
        version = known

        def use_version(self, version: int) -> None:
            self.space = " " * (1 + version % 2)

    return VersionedRegisters()


class RegistersSnapshot:
    """All keys at one moment."""

    def __init__(self, values: dict[str, str]) -> None:
        self._values = values

    def persist(self, sink: SnapshotSink) -> None:
        """Write them as JSON."""
        sink.write(encode(self._values).encode())

    def release(self) -> None:
        """Nothing to let go of."""


def encode(values: dict[str, Any]) -> str:
    """Return the JSON that Go writes, too: sorted, and without spaces."""
    return json.dumps(values, sort_keys=True, separators=(",", ":"))


class Links:
    """Finds a peer behind the link that leads from here to there."""

    def __init__(self, links: dict[str, int]) -> None:
        self._links = links

    def server_addr(self, server_id: str) -> str:
        """Return the address of the link."""
        return f"127.0.0.1:{self._links[server_id]}"


class Member:
    """A node and what clients may ask of it."""

    def __init__(self, settings: Settings, node: Raft, registers: Registers, machine: Any) -> None:
        self._machine = machine  # the node's, around the registers
        self._settings = settings
        self._node = node
        self._registers = registers

    def answer(self, order: dict[str, Any]) -> dict[str, Any]:
        """Carry out one order, and tell what is known of its effect."""
        try:
            return {"ok": getattr(self, f"_do_{order.pop('do')}")(**order)}
        except NotAppliedError as error:
            return {"refused": repr(error), "leader": getattr(error, "leader_id", "")}
        except (RaftError, TimeoutError) as error:
            return {"unknown": repr(error)}

    def _do_write(self, key: str, value: str) -> bool | str:
        return self._apply([key, value])

    def _do_cas(self, key: str, expected: str | None, value: str) -> bool | str:
        return self._apply([key, value, expected])

    def _apply(self, command: list[str | None]) -> bool | str:
        data = json.dumps(command).encode()
        return self._node.apply(data, ENQUEUE_SECONDS).result(ANSWER_SECONDS) or False

    def _do_read(self, key: str) -> str | None:
        if not self._settings.reads_are_stale:
            self._node.read_barrier(ANSWER_SECONDS).result(ANSWER_SECONDS)
        return self._registers.get(key)

    def _do_pay(self, command: list[Any]) -> list[int] | str:
        from tests.faults.torture.bank import pay

        return pay(self._node, command, ANSWER_SECONDS)

    def _do_audit(self, name: str) -> Any:
        """Read the bank: after a read barrier if a transfer is named, and otherwise at once."""
        if name and not self._settings.reads_are_stale:
            self._node.read_barrier(ANSWER_SECONDS).result(ANSWER_SECONDS)
        return self._machine.fsm.audit(name)

    def _do_status(self) -> dict[str, Any]:
        node, stats = self._node, self._node.stats()
        return {
            "state": str(node.state()),
            "term": node.current_term(),
            "applied": node.applied_index(),
            "last": node.last_index(),
            "servers": {s.id: s.suffrage.name for s in self._configuration().servers},
            "installs": int(stats["last_snapshot_index"]),
            "release": stats.get("release_state"),
        }

    def _do_state(self) -> list[Any]:
        """Return the applied index and all that is there; comparable when at rest."""
        if self._settings.has_bank:
            return [self._node.applied_index(), encode(self._machine.fsm.dump())]
        if self._settings.has_parts:
            parts = self._machine.fsm.keyspace.namespaces.copy()
            state = {
                part: {
                    key: [item.value.hex(), item.owner.hex(), *item[1:3], item.tries]
                    for key, item in items.copy().items()
                }
                for part, items in parts.items()
            }
            return [self._node.applied_index(), encode(state)]
        return [self._node.applied_index(), encode(dict(self._registers.values))]

    def _configuration(self) -> Configuration:
        return self._node.get_configuration().result(1.0)

    def _do_bootstrap(self, servers: list[str]) -> None:
        configuration = Configuration([Server(name, f"{name}:1") for name in servers])
        self._node.bootstrap_cluster(configuration).result(CHANGE_SECONDS)

    def _do_add(self, server: str) -> None:
        """Make a server a voter, once it has the log."""
        address = f"{server}:1"
        self._node.add_voter(server, address, timeout=CHANGE_SECONDS, catch_up=True).result()

    def _do_add_nonvoter(self, server: str) -> None:
        self._node.add_nonvoter(server, f"{server}:1", timeout=CHANGE_SECONDS).result()

    def _do_demote(self, server: str) -> None:
        self._node.demote_voter(server).result(CHANGE_SECONDS)

    def _do_remove(self, server: str) -> None:
        self._node.remove_server(server).result(CHANGE_SECONDS)

    def _do_snapshot(self) -> None:
        self._node.snapshot().result(CHANGE_SECONDS)

    def _do_transfer(self) -> None:
        self._node.leadership_transfer().result(CHANGE_SECONDS)

    def _do_explain(self) -> str:
        return " ".join(self._node.explain())

    def _do_runs(self) -> dict[str, int]:
        """Return the latest run that this server knows of each, itself included."""
        core = self._node._core
        known = {note.server_id: note.run for note in core.incarnations.records}
        return known | {core.local_id: core.epochs.latest()}

    def _do_hang(self) -> None:
        """Let the state machine hang at its next command."""
        self._registers.may_go_on.clear()
        if self._settings.has_parts:  # no command of the clients gets to the registers
            with suppress(TimeoutError):
                self._node.query(b"any", WATCH_SECONDS, is_consistent=False)

    def _do_go_on(self) -> None:
        self._registers.may_go_on.set()

    def _do_hold(self, seconds: float) -> None:
        """Hold the interpreter's lock for less than a second: no other thread runs meanwhile."""
        LIBC.usleep(int(seconds * 1_000_000))


def serve(member: Member) -> int:
    """Take orders on a port of its own, a thread each connection; return the port."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            try:
                for line in self.rfile:
                    answer = json.dumps(member.answer(json.loads(line)))
                    self.wfile.write(answer.encode() + b"\n")
            except OSError:
                pass  # the client has gone

    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, name="clients", daemon=True).start()
    return int(server.server_address[1])


def socket_of(folder: Path) -> str:
    """Return the address for programs of a server's own host; it outlives a lost folder."""
    return f"unix://{folder}.sock"


def exit_with_node(node: Raft) -> None:
    """End the process when the node has shut itself down: the bench starts it again."""
    pause = threading.Event()
    while node.state() is not RaftState.SHUTDOWN:
        pause.wait(WATCH_SECONDS)
    os._exit(3 if node.failure is not None else 0)


def configuration_of(settings: Settings) -> Config:
    """Return the node's configuration: snapshots often, few entries kept, so that many install."""
    config = Config(
        local_id=settings.id,
        snapshot_interval=2.0,
        snapshot_threshold=200,
        trailing_logs=20,
        disk_stall_timeout=2.0,
    )
    if settings.timeout:
        config.heartbeat_timeout = config.election_timeout = settings.timeout
        config.leader_lease_timeout = 0.75 * settings.timeout
    if settings.release:
        config.release = settings.release
    if settings.has_slow_snapshots:
        config.snapshot_interval, config.snapshot_threshold = 0.8, 1
    return config


def transport_kind(settings: Settings) -> type[TCPTransport]:
    """Return the transport that all servers understand."""
    if not settings.has_go:
        return TCPTransport
    from raft.transport.hashicorp import HashicorpTransport

    return HashicorpTransport


def registers_for(settings: Settings) -> Any:
    """Return the application's state, and plant the chosen bug."""
    if settings.has_slow_snapshots:
        from tests.faults.torture.slow_registers import BUGS, SlowRegisters

        if settings.bug:
            BUGS[settings.bug]()
        return SlowRegisters()
    release = settings.release
    return StampedRegisters(release) if release else registers_of(settings.version)


def machine_around(registers: Registers, settings: Settings) -> Any:
    """Return the node's state machine."""
    if settings.has_bank:
        from tests.faults.torture.bank import Bank

        return ExactlyOnce(Bank(Path(settings.folder), settings.version, registers.may_go_on))
    if settings.has_parts or settings.has_slow_snapshots:
        return SharedMachine(registers)
    return registers if settings.has_go else ExactlyOnce(registers)


@contextmanager
def stores_of(settings: Settings) -> Iterator[tuple[LogStore, SQLiteStore, FileSnapshotStore]]:
    """Open a server's log, stable store and snapshots."""
    folder = Path(settings.folder)
    with ExitStack() as opened:
        store = opened.enter_context(SQLiteStore(folder / "raft.db"))
        logs: LogStore = store
        if settings.has_segments:
            logs = opened.enter_context(SegmentLog(folder / "log", store))
        yield logs, store, FileSnapshotStore(folder, retain=2)


def last_entry(settings: Settings) -> tuple[int, int]:
    """Return the term and index at which the data of a stopped server ends."""
    with stores_of(settings) as (logs, _, snapshots):
        tail = [logs.get_log(logs.last_index())] if logs.last_index() else []
        return max((each.term, each.index) for each in [*snapshots.list(), *tail])


def recover(settings: Settings, servers: list[str]) -> None:
    """Force a configuration on a stopped server."""
    machine = machine_around(registers_for(replace(settings, bug="")), settings)
    members = Configuration([Server(name, f"{name}:1") for name in servers])
    with stores_of(settings) as stores:
        raft.recover_cluster(configuration_of(settings), machine, *stores, members)


def main(settings: Settings) -> None:
    """Be one server until standard input ends."""
    logging.basicConfig(
        level=logging.INFO,
        format="%(asctime)s.%(msecs)03d %(levelname)s %(message)s",
        datefmt="%Y-%m-%d %H:%M:%S",
    )
    folder = Path(settings.folder)
    folder.mkdir(parents=True, exist_ok=True)
    logging.getLogger(__name__).info("runs raft of %s", Path(raft.__file__).parent)
    transport = transport_kind(settings)(
        settings.bind, advertise=settings.address, server_address_provider=Links(settings.links)
    )
    with stores_of(settings) as (logs, store, snapshots):
        registers = registers_for(settings)
        tcp_address = settings.tcp_address
        machine = machine_around(registers, settings)
        with (
            Raft(configuration_of(settings), machine, logs, store, snapshots, transport) as node,
            Endpoint(node, socket_of(folder)),
            Endpoint(node, tcp_address, secret=SECRET) if tcp_address else nullcontext(),
        ):
            port = serve(Member(settings, node, registers, machine))
            threading.Thread(target=exit_with_node, args=[node], daemon=True).start()
            print(port, flush=True)
            sys.stdin.read()


if __name__ == "__main__":
    main(Settings(**json.loads(sys.argv[1])))
