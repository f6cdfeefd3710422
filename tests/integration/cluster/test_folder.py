"""Test `open_node`, which runs a node from a data directory and forms clusters automatically."""

import errno
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from examples.ports import free_address
from raft import (
    BindError,
    Config,
    InvalidConfigError,
    Raft,
    RaftState,
    StoreLockedError,
    TransportError,
)
from raft.consensus.state import HardState
from raft.folder import open_node
from raft.testing.cluster import SCALE, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from raftsqlite import SQLiteStore
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.names import NameServer

pytestmark = pytest.mark.real_time

Start = Callable[..., Raft]
QUICK = Config("any", heartbeat_timeout=0.2, election_timeout=0.2, leader_lease_timeout=0.1)


@pytest.fixture
def members() -> dict[str, str]:
    """Three addresses that are free: somebody has just let go of them."""
    transports = {name: TCPTransport("127.0.0.1:0") for name in ("n1", "n2", "n3")}
    addresses = {name: transport.local_addr() for name, transport in transports.items()}
    for transport in transports.values():
        transport.close()
    return addresses


@pytest.fixture
def start(tmp_path: Path, members: dict[str, str]) -> Iterator[Start]:
    with ExitStack() as stack:

        def start(
            name: str, remove_dead_after: float | None = None, config: Config = QUICK
        ) -> Raft:
            node = open_node(
                tmp_path / name,
                RecordingFSM(),
                name,
                members,
                config=config,
                wait=5,
                remove_dead_after=remove_dead_after,
            )
            stack.callback(lambda: node.shutdown().result(WAIT_TIMEOUT))
            return node

        yield start


@pytest.mark.slow
@pytest.mark.parametrize("order", [("n1", "n2", "n3"), ("n3", "n2", "n1")])
def test_servers_form_a_cluster_in_any_order(start: Start, order: tuple[str, ...]) -> None:
    nodes = [start(name) for name in order[:2]]
    with pytest.raises(TimeoutError):
        nodes[0].wait_for_leader(0.5)  # all must be there: one may have the data

    nodes.append(start(order[2]))

    for number, node in enumerate(nodes, 1):
        assert node.call(b"x", WAIT_TIMEOUT) == number
    assert {s.id for s in nodes[0].get_configuration().result().voters()} == set(order)


def test_an_address_in_use_is_named_by_its_own_error(
    start: Start, tmp_path: Path, members: dict[str, str]
) -> None:
    """It is what the docstring says, and an `OSError` as at the first releases."""
    start("n1")

    with pytest.raises(BindError, match="in use") as caught:
        open_node(tmp_path / "other", RecordingFSM(), "n1", members, wait=0.1)

    assert isinstance(caught.value, TransportError)
    assert isinstance(caught.value, OSError)
    assert caught.value.errno == errno.EADDRINUSE


def test_a_node_tells_how_much_room_its_disk_has(start: Start, members: dict[str, str]) -> None:
    for name in ("n2", "n3"):
        del members[name]

    assert start("n1").store_stats()["room_bytes"] > 0


@pytest.mark.slow
def test_a_server_that_lost_its_folder_forms_no_other_cluster(
    start: Start, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    nodes = {name: start(name) for name in ("n1", "n2", "n3")}
    nodes["n2"].call(b"x", WAIT_TIMEOUT)
    for name in ("n1", "n3"):
        nodes[name].shutdown().result(WAIT_TIMEOUT)
        shutil.rmtree(tmp_path / name)
    # n2 may have taken over in between, and would then send them its log.
    wait_for(
        lambda: nodes["n2"]._core.elections.last_lost_round and not nodes["n2"].leader_with_id()[1]
    )

    again = [start(name) for name in ("n1", "n3")]

    # Two of three are blank, and could elect each other.
    wait_for(lambda: "but called a server of cluster" in caplog.text, what="a word about it")
    assert [node.last_index() for node in again] == [0, 0]


def test_a_restart_finds_everything(start: Start, members: dict[str, str]) -> None:
    del members["n2"], members["n3"]
    node = start("n1")
    node.call(b"x", WAIT_TIMEOUT)
    node.shutdown().result(WAIT_TIMEOUT)

    assert start("n1").call(b"y", WAIT_TIMEOUT) == 2


@pytest.mark.slow
def test_a_later_server_is_added_by_the_leader(start: Start, members: dict[str, str]) -> None:
    later = members.pop("n3")
    nodes = [start("n1"), start("n2")]
    nodes[0].call(b"x", WAIT_TIMEOUT)
    members["n3"] = later
    new = start("n3")
    leader = next(node for node in nodes if node.state() is RaftState.LEADER)

    leader.add_voter("n3", later, timeout=WAIT_TIMEOUT, catch_up=True).result(WAIT_TIMEOUT)

    assert new.call(b"y", WAIT_TIMEOUT) == 2


def test_a_folder_has_one_node(start: Start, tmp_path: Path, members: dict[str, str]) -> None:
    start("n1")

    with pytest.raises(StoreLockedError):
        open_node(tmp_path / "n1", RecordingFSM(), "n1", members, wait=0.1 * SCALE)


@pytest.mark.parametrize("has_log", [True, False])
def test_a_folder_belongs_to_one_server(tmp_path: Path, has_log: bool) -> None:
    """Under another id it would give a second vote for what it has, if only by a snapshot."""

    def open_as(*ids: str) -> Raft:
        members = {name: free_address() for name in ids}
        config = replace(QUICK, trailing_logs=0)
        return open_node(tmp_path / "data", RecordingFSM(), ids[0], members, config=config)

    with open_as("n7", "n8"):
        pass  # a wrong id, noticed before there is a cluster
    with open_as("n1") as node:
        node.call(b"x", WAIT_TIMEOUT)
        if not has_log:
            node.snapshot().result(WAIT_TIMEOUT)
            wait_for(lambda: node._core.raft_log.first_index() == 0, what="an empty log")

    with pytest.raises(InvalidConfigError, match="data belongs to server n1, not to n7: open it"):
        open_as("n7")
    with open_as("n1") as node:
        assert node.call(b"y", WAIT_TIMEOUT) == 2


def test_the_transport_is_where_the_others_look(tmp_path: Path, members: dict[str, str]) -> None:
    elsewhere = free_address()
    transport = TCPTransport(elsewhere)

    with pytest.raises(InvalidConfigError, match=f"n1 is listed .* at {members['n1']}, but its"):
        open_node(tmp_path / "n1", RecordingFSM(), "n1", members, transport=transport)

    TCPTransport(elsewhere).close()  # the port is free again


def test_members_have_an_address_each(tmp_path: Path) -> None:
    cases: tuple[tuple[Any, str], ...] = (
        ({"n1": "127.0.0.1:7001", "n2": "127.0.0.1:7001"}, "n1 and n2 have the same address"),
        ({"n1": 7001}, "the address of n1 must be a string, not int"),
        (["n1"], "members must map server ids to addresses, not"),
    )
    for members, said in cases:
        with pytest.raises(InvalidConfigError, match=said):
            open_node(tmp_path, RecordingFSM(), "n1", members)


def test_this_server_is_among_the_members(tmp_path: Path, members: dict[str, str]) -> None:
    with pytest.raises(InvalidConfigError, match=r"members must include .* 'n9'"):
        open_node(tmp_path / "n9", RecordingFSM(), "n9", members)

    assert not (tmp_path / "n9").exists()


def test_a_node_that_cannot_start_frees_its_folder_and_its_port(
    tmp_path: Path, members: dict[str, str]
) -> None:
    for _ in range(2):
        with pytest.raises(TypeError, match="apply"):
            # mypy refuses this state machine, too: it has no methods.
            open_node(tmp_path / "n1", object(), "n1", members, wait=0.0)  # type: ignore[arg-type]


@pytest.mark.slow
def test_the_leader_removes_a_dead_server_if_it_may(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.service.dead_servers.MIN_VOTERS", 2)
    # A stall of a fifth of the lease restarts the count, and with QUICK that is only 20 ms.
    timeout = 0.3 * SCALE
    config = Config(
        "any", heartbeat_timeout=timeout, election_timeout=timeout, leader_lease_timeout=timeout
    )
    nodes = {name: start(name, 5 * timeout, config) for name in ("n1", "n2", "n3")}
    nodes["n1"].call(b"x", WAIT_TIMEOUT)

    nodes["n3"].shutdown().result(WAIT_TIMEOUT)

    wait_for(lambda: "n3" not in nodes["n1"].stats()["latest_configuration"], what="the removal")


@pytest.mark.parametrize("seconds", [0.0, -1.0, 0.1, float("nan")])
def test_nobody_is_removed_for_a_short_silence(
    start: Start, tmp_path: Path, seconds: float
) -> None:
    with pytest.raises(InvalidConfigError, match="remove_dead_after is"):
        start("n1", seconds)

    assert not (tmp_path / "n1").exists()


def test_a_log_may_move_to_segments_and_stays_there(
    tmp_path: Path, members: dict[str, str]
) -> None:
    alone = {"n1": members["n1"]}
    for segment_log in (False, True, False):
        machine = RecordingFSM()
        with open_node(
            tmp_path, machine, "n1", alone, config=QUICK, segment_log=segment_log
        ) as node:
            node.call(b"x", WAIT_TIMEOUT)
    assert machine.commands() == [b"x"] * 3
    assert list((tmp_path / "log").glob("*.log"))


def test_the_log_of_another_server_does_not_move(tmp_path: Path, members: dict[str, str]) -> None:
    with open_node(tmp_path, RecordingFSM(), "n1", {"n1": members["n1"]}, config=QUICK) as node:
        node.call(b"x", WAIT_TIMEOUT)

    with pytest.raises(InvalidConfigError, match="belongs to server n1"):
        open_node(tmp_path, RecordingFSM(), "n2", members, config=QUICK, segment_log=True)

    assert not (tmp_path / "log").exists()


@pytest.mark.slow
def test_followers_elect_a_leader_during_a_dns_outage(
    start: Start, members: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    names = NameServer(monkeypatch)
    for name, address in members.items():
        members[name] = address.replace("127.0.0.1", f"{name}.test")
        names.records[f"{name}.test"] = ["127.0.0.1"]
    nodes = {name: start(name) for name in members}
    resolvers = [node._core.transport._layer._resolver for node in nodes.values()]
    wait_for(lambda: all(len(each._known) >= 2 for each in resolvers), WAIT_TIMEOUT)
    _, leader = nodes["n1"].wait_for_leader(WAIT_TIMEOUT)

    with names.hanging():
        nodes.pop(leader).shutdown().result(WAIT_TIMEOUT)

        wait_for(
            lambda: all(node.leader_with_id()[1] in nodes for node in nodes.values()), WAIT_TIMEOUT
        )


def test_a_server_advertises_its_name_in_members(
    start: Start, members: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Behind NAT, the IP address that a server resolves for itself is useless to its peers."""
    NameServer(monkeypatch).records["n2.test"] = ["127.0.0.1"]
    members["n2"] = members["n2"].replace("127.0.0.1", "n2.test")

    assert start("n2")._core.header.address == members["n2"]


@pytest.mark.slow
def test_a_cluster_forms_although_empty_servers_voted_for_a_founder_that_was_wiped(
    start: Start, tmp_path: Path
) -> None:
    for name in ("n2", "n3"):
        (tmp_path / name).mkdir()
        with SQLiteStore(tmp_path / name / "raft.db") as store:
            HardState(2, "n1").save(store)
        start(name)

    assert start("n1").call(b"x", WAIT_TIMEOUT) == 1


@pytest.mark.slow
def test_empty_servers_that_have_a_cluster_id_get_advice_that_needs_no_leader(start: Start) -> None:
    start("n2")._core.publish_cluster_id("of a founder that sent only a heartbeat")
    founder = start("n1")

    wait_for(lambda: "rename their folders" in founder.explain()[0], WAIT_TIMEOUT)
