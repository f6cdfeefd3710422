"""Test the gRPC example application with three servers and its clients."""

import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from examples.grpc_app import admin
from examples.grpc_app.__main__ import Server, three_servers
from examples.grpc_app.app_pb2 import DESCRIPTOR
from examples.grpc_app.rpc import COUNTER, connect, find_method
from raft.testing.cluster import SCALE, wait_for

WAIT_TIMEOUT = 15.0  # seconds, times SCALE
PROTO = Path(admin.__file__).with_name("app.proto").read_text()


class Hammer:
    """The client that never stops counting."""

    def __init__(self, addresses: list[str]) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-m", "examples.grpc_app.hammer", *addresses],
            stdout=subprocess.PIPE,
            text=True,
        )

    def wait_for_progress(self) -> None:
        """Wait until it has counted something since this was called."""
        assert self.process.stdout is not None
        for _ in range(2):  # the first report may have waited to be read
            assert self.process.stdout.readline()

    def stop(self) -> dict[str, int]:
        """Have it finish what it is at, and return what it has reported last."""
        self.process.send_signal(signal.SIGINT)
        said, _ = self.process.communicate(timeout=WAIT_TIMEOUT * SCALE)
        return {name: int(number) for name, number in re.findall(r"(\w+)=(\d+)", said)}


@pytest.fixture
def servers(tmp_path: Path) -> Iterator[dict[str, Server]]:
    with three_servers(tmp_path) as servers:
        yield servers


@pytest.fixture
def hammer(servers: dict[str, Server]) -> Iterator[Hammer]:
    hammer = Hammer([server.address for server in servers.values()])
    yield hammer
    hammer.process.kill()
    hammer.process.communicate()


def is_serving(server: Server) -> bool:
    with connect([server.address]) as channel:
        try:
            answer = HealthStub(channel).Check(HealthCheckRequest(service=COUNTER), timeout=1.0)
        except grpc.RpcError:
            return False
        return bool(answer.status == HealthCheckResponse.SERVING)


def wait_for_leader(servers: dict[str, Server], *, other_than: str = "") -> str:
    """Return the one server whose counter is healthy."""

    def find() -> str:
        names = [name for name, server in servers.items() if is_serving(server)]
        return names[0] if len(names) == 1 and names[0] != other_than else ""

    return str(wait_for(find, WAIT_TIMEOUT, "a leader"))


@pytest.mark.timeout(90)  # three processes with three elections at default timeouts
def test_the_hammer_counts_once_whatever_happens_to_the_leader(
    servers: dict[str, Server], hammer: Hammer
) -> None:
    addresses = ",".join(server.address for server in servers.values())
    first = wait_for_leader(servers)
    hammer.wait_for_progress()

    admin.main([addresses, "TransferLeadership"])
    second = wait_for_leader(servers, other_than=first)
    hammer.wait_for_progress()
    servers[second].process.kill()
    servers[second].process.wait()
    third = wait_for_leader(servers, other_than=second)
    servers[second].start()
    hammer.wait_for_progress()

    said = hammer.stop()
    assert said["counted"] == said["total"] > 0
    assert third != second


@pytest.mark.timeout(60)  # three processes
def test_operators_change_the_members(servers: dict[str, Server]) -> None:
    addresses = ",".join(server.address for server in servers.values())
    leader = wait_for_leader(servers)
    other, removed = (name for name in servers if name != leader)

    with connect([server.address for server in servers.values()]) as channel:
        operation, count = find_method(channel, "Counter", "Count")
        totals = [count(operation(id=each), timeout=WAIT_TIMEOUT).count for each in ("a", "a", "b")]
    snapshot = json.loads(admin.main([servers[leader].address, "TakeSnapshot"]))
    admin.main([addresses, "DemoteVoter", other])
    admin.main([addresses, "RemoveServer", removed])
    with pytest.raises(SystemExit, match=r"INVALID_ARGUMENT: .*0\.0\.0\.0"):
        admin.main([addresses, "AddNonvoter", "n9", "0.0.0.0:7000"])
    with pytest.raises(SystemExit, match=f"UNAVAILABLE: .*the leader is {leader}"):
        admin.main([servers[other].address, "RemoveServer", leader])

    found = json.loads(admin.main([addresses, "GetConfiguration"]))["servers"]
    stats = json.loads(admin.main([servers[leader].address, "GetStats"]))["values"]
    assert totals == [1, 1, 2]
    assert snapshot["id"]
    assert {each["id"]: each["suffrage"] for each in found} == {leader: "voter", other: "nonvoter"}
    assert stats["state"] == "Leader"


def test_the_python_messages_are_those_of_the_proto_file() -> None:
    methods = [
        (method.name, method.input_type.name, method.output_type.name)
        for service in DESCRIPTOR.services_by_name.values()
        for method in service.methods
    ]
    fields = [
        (field.name, str(field.number))
        for message in DESCRIPTOR.message_types_by_name.values()
        for field in message.fields
    ]

    assert re.findall(r"rpc (\w+)\((\w+)\) returns \((\w+)\)", PROTO) == methods
    assert re.findall(r"^  \S.* (\w+) = (\d+);", PROTO, re.MULTILINE) == fields
