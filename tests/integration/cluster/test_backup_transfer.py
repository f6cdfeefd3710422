"""Test that a node releases the resources of backup and restore transfers that clients abandon."""

import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import NotAppliedError, SnapshotError
from raft.ipc import backup_client, backup_transfer
from raft.testing.cluster import Cluster, wait_for
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


@pytest.fixture
def addresses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, str]]:
    """Where the leader and a follower are served; each keeps two copies at most."""
    monkeypatch.setattr(backup_transfer, "_MAX_TRANSFERS", 2, raising=False)
    with Cluster(1) as cluster, ExitStack() as served:
        leader, follower = cluster.leader(), cluster.add()
        leader.node.add_voter(follower.id, follower.address).result(WAIT_TIMEOUT)
        apply_count(leader, 3)
        cluster.assert_same_state()
        members = {"leader": leader, "follower": follower}
        for role, member in members.items():
            served.enter_context(Endpoint(member.node, f"unix://{tmp_path}/{role}"))
        yield {role: f"unix://{tmp_path}/{role}" for role in members}


@pytest.fixture
def client(addresses: dict[str, str]) -> Iterator[RaftClient]:
    with RaftClient(addresses["leader"]) as client:
        yield client


def succeeds(client: RaftClient, *request: Any) -> bool:
    try:
        client._request_once(*request)
    except NotAppliedError:
        return False
    return True


def test_only_some_copies_are_open_at_a_time(client: RaftClient, tmp_path: Path) -> None:
    number, *_ = client._request_once("open_current_state")
    for _ in range(2):  # those that have ended do not count
        client.save_backup(f"{tmp_path}/backup")
        client.restore_backup(f"{tmp_path}/backup")
    client._request_once("open_current_state")

    with pytest.raises(NotAppliedError, match=r"too many backups and restores .* is 2"):
        client.save_backup(f"{tmp_path}/backup")
    client._request_once("read_state", number, 0)
    assert client.save_backup(f"{tmp_path}/backup") > 0


@pytest.mark.parametrize(
    ("role", "method"),
    [("leader", "open_current_state"), ("leader", "begin_restore"), ("follower", "begin_restore")],
)
def test_copies_end_with_their_connection(
    client: RaftClient, addresses: dict[str, str], role: str, method: str
) -> None:
    request = (
        [method]
        if method == "open_current_state"
        else [method, client._request_once("describe_state")]
    )
    with RaftClient(addresses[role]) as leaving:
        assert [succeeds(leaving, *request) for _ in range(3)] == [True, True, False]

    for _ in range(2):
        wait_for(lambda: succeeds(client, *request), WAIT_TIMEOUT, "a free place")
    # A follower may still await the leader's last response, and would retry if that stopped now.
    for thread in threading.enumerate():
        if thread.name == "raft-endpoint-drop":
            thread.join(WAIT_TIMEOUT)


def test_a_copy_that_nobody_uses_gives_way(
    client: RaftClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup_transfer, "_IDLE_TIMEOUT", -1.0)

    assert all(succeeds(client, "open_current_state") for _ in range(3))


def test_a_restore_that_fails_at_the_client_leaves_no_copy(
    client: RaftClient, tmp_path: Path
) -> None:
    client.save_backup(f"{tmp_path}/backup")

    def ask(method: str, *arguments: Any) -> Any:
        if method == "write_restore":
            raise InterruptedError
        return client._request_once(method, *arguments)

    with pytest.raises(InterruptedError):
        backup_client.upload_backup(ask, f"{tmp_path}/backup")

    assert [succeeds(client, "open_current_state") for _ in range(3)] == [True, True, False]


@pytest.mark.parametrize(("offset", "beyond"), [(0, 1), (1, -1), (-1, 0), (1 << 20, 0)])
def test_a_copy_cannot_exceed_the_size_that_was_named(
    client: RaftClient, offset: int, beyond: int
) -> None:
    _, packed, _ = client._request_once("open_current_state")
    size = backup_client.unpack_metadata(packed).size
    number = client._request_once("begin_restore", packed)

    with pytest.raises(SnapshotError, match=f"the backup has {size:,} bytes"):
        client._request_once("write_restore", number, offset, bytes(size + beyond))

    for _ in range(2):  # the same may come twice
        client._request_once("write_restore", number, 0, bytes(size))
