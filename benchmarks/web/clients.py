"""Each system as a web worker uses it. A process imports only the package of its own system."""

import importlib
from abc import ABC, abstractmethod
from typing import Any

from benchmarks.harness.processes import TIMEOUT, BenchmarkError
from benchmarks.web.settings import MACHINES, OURS, STATUS_KEY, Settings

_REPLICA_TIMEOUT_MS = 30_000


class Client(ABC):
    """A connection from one host."""

    module: str
    is_shared_by_threads = False

    def __init__(self, settings: Settings, host: int) -> None:
        self._host = host
        self._connection = self._connect(importlib.import_module(self.module), settings)

    @abstractmethod
    def _connect(self, module: Any, settings: Settings) -> Any: ...

    @abstractmethod
    def write(self, key: bytes, value: bytes) -> None:
        """Set a key, and return once the value is on two disks."""

    @abstractmethod
    def read(self, key: bytes) -> object:
        """Return the value of the last acknowledged write, or None."""

    def is_at_leader(self) -> bool:
        """Return True if this host's server is the leader or primary."""
        return self._host == 0

    def transfer_leadership(self, host: int) -> None:
        """Make another host's server the leader. This host's server must be leading."""
        raise NotImplementedError


class _Raft(Client):
    module = "raft.client"
    is_shared_by_threads = True

    def _connect(self, module: Any, settings: Settings) -> Any:
        settings.check_origin(module.__file__)
        return module.RaftClient(f"unix://{settings.socket(self._host)}")

    def write(self, key: bytes, value: bytes) -> None:
        self._connection.call(key + b"=" + value, TIMEOUT)

    def read(self, key: bytes) -> object:
        return self._connection.query(key, TIMEOUT)

    def is_at_leader(self) -> bool:
        return bool(self._connection.leader_with_id()[1] == f"n{self._host}")

    def transfer_leadership(self, host: int) -> None:
        self._connection.leadership_transfer(f"n{host}")


class _Machine(_Raft):
    """Calls one of the two machines of `--machines`, which have the same methods."""

    def __init__(self, settings: Settings, host: int) -> None:
        from benchmarks.web.machines import JSONProxy, Store

        super().__init__(settings, host)
        connect = Store.connect if settings.machine == "dataclass" else JSONProxy
        self._store = connect(self._connection, timeout=TIMEOUT)

    def write(self, key: bytes, value: bytes) -> None:
        self._store.put(key.decode(), value.decode())

    def read(self, key: bytes) -> object:
        if key == STATUS_KEY:
            return {"writes": self._store.count(), "batches": 0, "threads": []}
        return self._store.get(key.decode()).encode()


class _Etcd(Client):
    module = "pyetcd"
    is_shared_by_threads = True

    def _connect(self, module: Any, settings: Settings) -> Any:
        host, port = settings.addresses[self._host].split(":")
        return module.client(host, int(port), timeout=TIMEOUT)

    def write(self, key: bytes, value: bytes) -> None:
        self._connection.put(key, value)

    def read(self, key: bytes) -> object:
        return self._connection.get(key)[0]

    def is_at_leader(self) -> bool:
        leader = self._connection.status().leader
        return leader is not None and leader.name == f"n{self._host}"


class _Postgres(Client):
    module = "psycopg"

    def _connect(self, module: Any, settings: Settings) -> Any:
        return module.connect(postgres_url(settings), autocommit=True).cursor(binary=True)

    def write(self, key: bytes, value: bytes) -> None:
        self._connection.execute(
            "INSERT INTO kv VALUES (%s, %s) ON CONFLICT (k) DO UPDATE SET v = excluded.v",
            (key, value),
        )

    def read(self, key: bytes) -> object:
        row = self._connection.execute("SELECT v FROM kv WHERE k = %s", (key,)).fetchone()
        return row and row[0]


class _Redis(Client):
    module = "redis"

    def _connect(self, module: Any, settings: Settings) -> Any:
        host, port = settings.addresses[0].split(":")
        return module.Redis(host, int(port), socket_timeout=TIMEOUT)

    def write(self, key: bytes, value: bytes) -> None:
        batch = self._connection.pipeline(transaction=False).set(key, value)
        # Without WAIT, a replica answers WAITAOF before it syncs, and again only a second later.
        batch.wait(1, _REPLICA_TIMEOUT_MS).execute_command("WAITAOF", 1, 1, _REPLICA_TIMEOUT_MS)
        primaries, replicas = batch.execute()[-1]
        if not (primaries and replicas):
            raise BenchmarkError("Redis did not store a write on two disks")

    def read(self, key: bytes) -> object:
        return self._connection.get(key)


def postgres_url(settings: Settings) -> str:
    """Return the connection string of the primary."""
    return f"postgres://bench@{settings.addresses[0]}/postgres"


CLIENTS: dict[str, type[Client]] = {
    OURS: _Raft,
    **dict.fromkeys(MACHINES, _Machine),
    "etcd": _Etcd,
    "postgres": _Postgres,
    "redis": _Redis,
}
