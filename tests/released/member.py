"""One server of `rolling`: runs with `raft` of any version, so it uses what all of them have.

    python -m tests.released.member ID FOLDER SERVERS CERTIFICATES

Takes requests at the Unix socket FOLDER.socket, and stops on SIGTERM.
"""

from __future__ import annotations

import inspect
import json
import pickle
import signal
import socketserver
import sys
import threading
from pathlib import Path
from typing import BinaryIO

import raft
from raft.snapshots import FileSnapshotStore
from raft.transport import MutualTLS, TCPTransport, TLSTransport
from raftsqlite import SQLiteStore


class Numbers:
    """Keeps every command, in order: so a lost one shows, and one that counts twice."""

    def __init__(self) -> None:
        self.applied: list[int] = []

    def apply(self, log: raft.Log) -> None:
        self.applied.append(int(log.data))

    def snapshot(self) -> Snapshot:
        return Snapshot(pickle.dumps(self.applied))

    def restore(self, reader: BinaryIO) -> None:
        self.applied = pickle.load(reader)


class Snapshot:
    def __init__(self, state: bytes) -> None:
        self.state = state

    def persist(self, sink: BinaryIO) -> None:
        sink.write(self.state)

    def release(self) -> None:
        pass


class Requests(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True
    request_queue_size = 20

    def __init__(self, path: str, node: raft.Raft, numbers: Numbers) -> None:
        self.node, self.numbers = node, numbers
        Path(path).unlink(missing_ok=True)
        super().__init__(path, Request)


class Request(socketserver.StreamRequestHandler):
    """One line of JSON, [name, argument...], and one with the answer."""

    server: Requests

    def handle(self) -> None:
        name, *arguments = json.loads(self.rfile.readline())
        try:
            answer = ["ok", getattr(self, name)(*arguments)]
        except Exception as error:  # noqa: BLE001 - whoever asked decides
            answer = [type(error).__name__, str(error)]
        self.wfile.write(json.dumps(answer).encode() + b"\n")

    def write(self, number: int) -> None:
        self.server.node.apply(b"%d" % number, 2).result(3)

    def numbers(self) -> list[int]:
        return self.server.numbers.applied

    def state(self) -> dict[str, str]:
        return dict(self.server.node.stats())

    def sources(self) -> str:
        return str(Path(raft.__file__).parents[1])

    def bootstrap(self, servers: dict[str, str]) -> None:
        members = [raft.Server(name, address) for name, address in servers.items()]
        self.server.node.bootstrap_cluster(raft.Configuration(members)).result(5)

    def add(self, name: str, address: str) -> None:
        self.server.node.add_voter(name, address, timeout=10, catch_up=True).result(20)

    def remove(self, name: str) -> None:
        self.server.node.remove_server(name, timeout=10).result(10)

    def transfer(self, name: str, address: str) -> None:
        self.server.node.leadership_transfer_to_server(name, address).result(10)

    def snapshot(self) -> None:
        self.server.node.snapshot().result(10)


def main(name: str, folder: str, servers: str, certificates: str) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # the threads inherit this
    known = json.loads(servers)
    transport: TCPTransport | TLSTransport
    if certificates:
        files = [Path(certificates) / "servers" / name / f"server.{end}" for end in ("crt", "key")]
        contexts = MutualTLS.from_files(*files, authority=files[0].with_name("authority.crt"))
        has_authorize = "authorize" in inspect.signature(TLSTransport).parameters
        members = {"authorize": set(known)} if has_authorize else {}
        transport = TLSTransport(known[name], ssl_context=contexts, **members)
    else:
        transport = TCPTransport(known[name])
    Path(folder).mkdir(exist_ok=True)
    numbers = Numbers()
    # Few entries stay in the log, so that a new server needs a snapshot.
    config = raft.Config(local_id=name, trailing_logs=50)
    with (
        SQLiteStore(Path(folder) / "raft.db") as store,
        raft.Raft(config, numbers, store, store, FileSnapshotStore(folder), transport) as node,
        Requests(f"{folder}.socket", node, numbers) as requests,
    ):
        threading.Thread(target=requests.serve_forever, args=(0.02,), daemon=True).start()
        signal.sigwait([signal.SIGTERM])
        requests.shutdown()


if __name__ == "__main__":
    main(*sys.argv[1:])
