"""A client for each system. A process imports only its own system's package."""

import importlib
import itertools
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, NamedTuple

from benchmarks.harness.processes import TIMEOUT, BenchmarkError
from benchmarks.web.settings import Settings

SECRET_FILE = "secret"  # in the cluster's folder

_READ_TIMEOUT = 0.5  # seconds; reads only check the cluster, and are retried
_ETCD_RESEND_INTERVAL = 0.01
_ETCD_ATTEMPT_TIMEOUT = 0.5  # only limits how many attempts are pending


class Status(NamedTuple):
    """A server's own view of its role."""

    is_leader: bool
    term: int
    is_standby: bool = False


class OurClient:
    """A `RaftClient` with default settings. It uses `addresses`, or else the host's socket."""

    def __init__(self, settings: Settings, host: int, addresses: Sequence[str]) -> None:
        import raft

        settings.check_origin(raft.__file__)
        self._settings = settings
        if addresses:
            secret = Path(settings.folder, SECRET_FILE).read_bytes()
            self._client = raft.RaftClient([f"tcp://{each}" for each in addresses], secret=secret)
        else:
            self._client = raft.RaftClient(f"unix://{settings.socket(host)}")
        self.errors: tuple[type[Exception], ...] = (raft.RaftError, OSError)

    def put(self, key: str) -> None:
        """Write a key outside a measurement."""
        self._client.call(key.encode(), TIMEOUT)

    def create(self, key: str) -> bool:
        """Write a new key. Return True if the first call succeeded."""
        self._client.call(key.encode())
        return True

    def versions(self, prefix: str) -> dict[str, int]:
        """Return how often each key with the prefix was written, in a linearizable read."""
        origin, versions = self._client.query(prefix.encode(), _READ_TIMEOUT)
        self._settings.check_origin(origin)
        return dict(versions)

    def status(self) -> Status:
        stats = self._client.stats()
        is_standby = stats.get("release_state") == "standby"
        return Status(stats["state"].lower() == "leader", int(stats["term"]), is_standby)

    def close(self) -> None:
        self._client.close()


class EtcdClient:
    """The same methods for etcd, tuned so that a pause is the servers' and not the client's."""

    def __init__(self, settings: Settings, host: int, addresses: Sequence[str]) -> None:
        self._grpc = importlib.import_module("grpc")
        self._rpc = importlib.import_module("pyetcd.etcdrpc")
        self._addresses = itertools.cycle(addresses or [settings.addresses[host]])
        self.errors: tuple[type[Exception], ...] = (self._grpc.RpcError,)
        self._connect()

    def _connect(self) -> None:
        # A channel with its own pool dials at once, whatever the backoff of earlier channels.
        options = [("grpc.use_local_subchannel_pool", 1)]
        self._channel = self._grpc.insecure_channel(next(self._addresses), options)
        self._kv = self._rpc.KVStub(self._channel)

    def put(self, key: str) -> None:
        self._kv.Put(self._rpc.PutRequest(key=key.encode()), TIMEOUT)

    def create(self, key: str) -> bool:
        """Send the write again and again, without giving up on earlier attempts.

        etcd does not answer a write that it has forwarded to a dead leader. Waiting for a timeout
        would add to the pause, and a short timeout would abort attempts that are merely slow.
        """
        rpc = self._rpc
        is_new = rpc.Compare(key=key.encode(), target="VERSION", result="EQUAL", version=0)
        put = rpc.RequestOp(request_put=rpc.PutRequest(key=key.encode()))
        request = rpc.TxnRequest(compare=[is_new], success=[put])
        attempts = []
        finished: SimpleQueue[Any] = SimpleQueue()
        deadline = time.monotonic() + TIMEOUT
        while time.monotonic() < deadline:
            attempts.append(self._kv.Txn.future(request, _ETCD_ATTEMPT_TIMEOUT))
            attempts[-1].add_done_callback(finished.put)
            if (winner := self._await_success(finished)) is not None:
                return winner is attempts[0]
        raise BenchmarkError(f"etcd accepted no write for {TIMEOUT:g} s")

    def _await_success(self, finished: SimpleQueue[Any]) -> Any:
        """Return a successful attempt, or None once the next attempt is due."""
        due = time.monotonic() + _ETCD_RESEND_INTERVAL
        with suppress(Empty):
            while True:
                attempt = finished.get(timeout=max(0.0, due - time.monotonic()))
                if attempt.code() == self._grpc.StatusCode.OK:
                    return attempt
                if attempt.code() == self._grpc.StatusCode.UNAVAILABLE:
                    self._connect()
        return None

    def versions(self, prefix: str) -> dict[str, int]:
        request = self._rpc.RangeRequest(key=prefix.encode(), range_end=prefix.encode() + b"\xff")
        found = self._kv.Range(request, _READ_TIMEOUT).kvs
        return {each.key.decode(): each.version for each in found}

    def status(self) -> Status:
        maintenance = self._rpc.MaintenanceStub(self._channel)
        status = maintenance.Status(self._rpc.StatusRequest(), _READ_TIMEOUT)
        return Status(status.leader == status.header.member_id, status.raftTerm)

    def close(self) -> None:
        self._channel.close()
