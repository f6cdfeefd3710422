"""A node of this library with a dict as its state machine."""

import os
import pickle
import threading

import raft
from benchmarks.web.settings import HOSTS, STATUS_KEY, Settings
from raft import Log, Raft, SnapshotReader
from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raft.transport import TCPTransport


class Store:
    """A dict whose commands are `key=value`. It counts them, for the checks and the report."""

    def __init__(self) -> None:
        self._values: dict[bytes, bytes] = {}
        self._writes = 0
        self._batches = 0  # the entries of a batch have the same `appended_at`
        self._appended_at: object = None

    def apply(self, log: Log) -> None:
        key, _, value = log.data.partition(b"=")
        self._values[key] = value
        self._writes += 1
        self._batches += log.appended_at != self._appended_at
        self._appended_at = log.appended_at

    def query(self, key: bytes) -> object:
        if key == STATUS_KEY:
            threads = [[each.native_id, each.name] for each in threading.enumerate()]
            return {"writes": self._writes, "batches": self._batches, "threads": threads}
        return self._values.get(key)

    def snapshot(self) -> bytes:
        return pickle.dumps((self._values, self._writes))

    def restore(self, reader: SnapshotReader) -> None:
        self._values, self._writes = pickle.loads(reader.read())


class _Routes:
    """An address provider that leads a node's delayed links through the relay."""

    def __init__(self, settings: Settings, host: int) -> None:
        self._addresses = {f"n{target}": settings.route(host, target) for target in range(HOSTS)}

    def server_addr(self, server_id: str) -> str:
        return self._addresses[server_id]


def make_node() -> Raft:
    """Start the node of the host that `HOST` numbers. `raft serve` calls this."""
    settings, host = Settings.from_environment(), int(os.environ["HOST"])
    settings.check_origin(raft.__file__)
    members = {f"n{n}": each for n, each in enumerate(settings.addresses)}
    name = f"n{host}"
    transport = None
    if settings.relays:
        transport = TCPTransport(members[name], server_address_provider=_Routes(settings, host))
    machine: raft.FSM = Store()
    if settings.machine:
        from benchmarks.web import machines  # needs a newer library than the rest of this file

        machine = machines.Store() if settings.machine == "dataclass" else machines.JSONStore()
    return open_node(name, ExactlyOnce(machine), name, members, transport=transport)
