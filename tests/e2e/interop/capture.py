"""Record the traffic between Go and Python servers, and check that all of it can be decoded."""

from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

from msgpack import Unpacker

from raft.errors import RaftError
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from raft.transport.hashicorp_codec import decode_request, decode_response
from tests.faults.torture.servers import ServerProcess, World

ANSWERS: dict[type[Any], type[Any]] = {
    AppendEntriesRequest: AppendEntriesResponse,
    InstallSnapshotRequest: InstallSnapshotResponse,
    RequestPreVoteRequest: RequestPreVoteResponse,
    RequestVoteRequest: RequestVoteResponse,
    TimeoutNowRequest: TimeoutNowResponse,
}
ROUNDS = 4
WRITES = 300  # more than the log keeps beside a snapshot
WAIT_TIMEOUT = 30.0  # seconds
TIMEOUT = 0.3  # of elections and heartbeats


def record(kinds: str, folder: Path) -> Counter[str]:
    """Run a cluster through all kinds of messages; return how many were read of each.

    Raises `ProtocolError` for bytes that are not a message, or are left over.
    """
    calls = folder / "calls"
    calls.mkdir(parents=True)
    with World(kinds, folder, TIMEOUT, record=calls) as world:
        world.begin()
        leader = world.wait_for("a leader", world.leader, WAIT_TIMEOUT)
        for _ in range(ROUNDS):
            away = next(server for server in world.servers.values() if server is not leader)
            away.kill()
            for number in range(WRITES):
                leader.ask({"do": "write", "key": "k", "value": str(number)})
            leader.ask({"do": "snapshot"})
            away.start()
            world.wait_for("equal states", lambda: len(_states(world)) == 1, WAIT_TIMEOUT)
            leader = world.wait_for(
                "another leader", partial(_replace, world, leader), WAIT_TIMEOUT
            )
    return sum((_read(path) for path in calls.glob("*.request")), Counter[str]())


def _replace(world: World, leader: ServerProcess) -> ServerProcess | None:
    """Have this leader hand over; return who leads then, or nothing if that failed."""
    leader.ask({"do": "transfer"})
    found = world.leader()
    return None if found is leader else found


def _states(world: World) -> set[str]:
    return {str(server.ask({"do": "state"}).get("ok")) for server in world.servers.values()}


def _read(path: Path) -> Counter[str]:
    """Read what went both ways on one connection."""
    asked, answered = _unpacker(path), _unpacker(path.with_suffix(".answer"))
    requests: list[Any] = []
    while code := asked.read_bytes(1):
        request = decode_request(code[0], asked.unpack())
        if isinstance(request, InstallSnapshotRequest):
            assert len(asked.read_bytes(request.size)) == request.size
        requests.append(request)
    found = Counter(type(request).__name__ for request in requests)
    for request in requests:
        if answered.tell() == path.with_suffix(".answer").stat().st_size:
            break  # the rest had no answer when the servers were stopped
        error, response = answered.unpack(), answered.unpack()
        if error:
            found["error"] += 1
        else:
            found[type(decode_response(ANSWERS[type(request)], response)).__name__] += 1
    if answered.read_bytes(1):
        raise RaftError(f"{path} has more answers than requests")
    return found


def _unpacker(path: Path) -> Unpacker:
    unpacker = Unpacker(raw=True, max_buffer_size=0)
    unpacker.feed(path.read_bytes())
    return unpacker
