"""One server of the gRPC example: a Raft node with the counter, health and admin services.

The admin calls can break the cluster. If untrusted clients can reach the counter, serve `Admin` on
a separate address.
"""

import argparse
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import grpc
from grpc_health.v1.health import HealthServicer
from grpc_health.v1.health_pb2 import HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import add_HealthServicer_to_server

from examples.board import Board
from examples.grpc_app import app_pb2 as messages
from examples.grpc_app.rpc import COUNTER, make_handler
from examples.grpc_app.transport import GRPCTransport
from raft import NoSuchServerError, Raft, RaftError, RaftState
from raft.folder import open_node
from raft.runtime import QueueEmpty
from raft.sessions import ExactlyOnce

_SERVER_THREADS = 16
_MAX_HEALTH_WATCHERS = 100  # maximum clients watching the health service; each uses a thread
_ADMIN_TIMEOUT = 10.0


class Counter:
    """Implements the `Counter` service in `app.proto`."""

    def __init__(self, node: Raft) -> None:
        self._node = node

    def count(self, operation: messages.Operation) -> messages.Total:
        """Increment the counter, at most once per operation id."""
        total = self._node.call(b'{"count": 1}', operation_id=operation.id)
        return messages.Total(count=total)


class Admin:
    """Implements the `Admin` service in `app.proto`."""

    def __init__(self, node: Raft) -> None:
        self._node = node

    def add_voter(self, new: messages.Member) -> messages.Nothing:
        """Add a server, and make it a voter once it has caught up with the log."""
        self._node.add_voter(new.id, new.address, timeout=_ADMIN_TIMEOUT, catch_up=True).result(
            _ADMIN_TIMEOUT
        )
        return messages.Nothing()

    def add_nonvoter(self, new: messages.Member) -> messages.Nothing:
        """Add a server as a non-voter."""
        self._node.add_nonvoter(new.id, new.address).result(_ADMIN_TIMEOUT)
        return messages.Nothing()

    def demote_voter(self, member: messages.Member) -> messages.Nothing:
        """Demote a voter to a non-voter."""
        self._node.demote_voter(member.id).result(_ADMIN_TIMEOUT)
        return messages.Nothing()

    def remove_server(self, member: messages.Member) -> messages.Nothing:
        """Remove a server."""
        self._node.remove_server(member.id).result(_ADMIN_TIMEOUT)
        return messages.Nothing()

    def transfer_leadership(self, member: messages.Member) -> messages.Nothing:
        """Transfer leadership to the given server, or to any voter if the id is empty."""
        if not member.id:
            self._node.leadership_transfer().result(_ADMIN_TIMEOUT)
            return messages.Nothing()
        servers = self._node.get_configuration().result().servers
        address = next((each.address for each in servers if each.id == member.id), "")
        if not address:
            raise NoSuchServerError(f"no member has the id {member.id!r}")
        self._node.leadership_transfer_to_server(member.id, address).result(_ADMIN_TIMEOUT)
        return messages.Nothing()

    def get_configuration(self, _: messages.Nothing) -> messages.Configuration:
        """Return this server's view of the cluster membership."""
        servers = self._node.get_configuration().result().servers
        return messages.Configuration(
            servers=[
                messages.Member(
                    id=each.id, address=each.address, suffrage=each.suffrage.name.lower()
                )
                for each in servers
            ]
        )

    def take_snapshot(self, _: messages.Nothing) -> messages.Snapshot:
        """Take a snapshot on this server, and return its id."""
        return messages.Snapshot(id=self._node.snapshot().result())

    def get_stats(self, _: messages.Nothing) -> messages.Stats:
        """Return this server's Raft statistics."""
        return messages.Stats(values=self._node.stats())


def run(node: Raft, address: str) -> None:
    """Serve clients until the node shuts down. The counter reports SERVING only on the leader."""
    # Use the blocking mode. In the default mode, `set` hangs forever if a client disconnects during
    # the call.
    health = HealthServicer(
        experimental_non_blocking=False,
        experimental_thread_pool=ThreadPoolExecutor(_MAX_HEALTH_WATCHERS),
    )
    health.set(COUNTER, HealthCheckResponse.NOT_SERVING)
    server = grpc.server(ThreadPoolExecutor(_SERVER_THREADS), options=(("grpc.so_reuseport", 0),))
    add_HealthServicer_to_server(health, server)
    server.add_generic_rpc_handlers((make_handler(Counter(node)), make_handler(Admin(node))))
    server.add_insecure_port(address)
    server.start()
    try:
        while node.state() is not RaftState.SHUTDOWN:
            with suppress(QueueEmpty):
                leads = node.leader_ch().get(timeout=1.0)
                serving = HealthCheckResponse.SERVING if leads else HealthCheckResponse.NOT_SERVING
                health.set(COUNTER, serving)
    finally:
        server.stop(0)


def main() -> None:
    """Run a server until SIGTERM or SIGINT."""
    parser = argparse.ArgumentParser(prog="python -m examples.grpc_app.server")
    parser.add_argument("id")
    parser.add_argument("folder", type=Path, help="data directory for the log and snapshots")
    parser.add_argument("listen", metavar="HOST:PORT", help="address for clients")
    parser.add_argument(
        "members", metavar="ID=HOST:PORT", nargs="+", help="Raft addresses of all members"
    )
    options = parser.parse_args()
    members = dict(member.split("=", 1) for member in options.members)

    def stop(*_: object) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, signal.SIG_IGN)  # a second signal would interrupt the shutdown
        raise SystemExit(0)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, stop)
    transport = GRPCTransport(members[options.id])
    with open_node(
        options.folder, ExactlyOnce(Board()), options.id, members, transport=transport
    ) as node:
        run(node, options.listen)


if __name__ == "__main__":
    try:
        main()
    # GRPC raises RuntimeError if the port is already in use.
    except (RaftError, OSError, RuntimeError) as error:
        sys.exit(f"the server cannot run: {error}")
