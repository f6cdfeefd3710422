"""Test that backups and restores copy the state no more than needed, and fail without effect."""

import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raft.backup import open_backup, write_backup
from raft.cli.main import main
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import RestoreFailedError, SnapshotCorruptError, SnapshotError
from raft.ipc import backup_client, restore_upload
from raft.ipc.node_internals import internals_of
from raft.testing.cluster import Cluster, wait_for
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count

pytestmark = pytest.mark.real_time


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        apply_count(cluster.leader(), 3)
        yield cluster


@pytest.fixture
def client(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[RaftClient]:
    """A client of the leader. The file `backup` lacks the last two of its five commands."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFT_SOCKET", f"unix://{tmp_path}/s")
    with (
        Endpoint(cluster.leader().node, f"unix://{tmp_path}/s"),
        RaftClient(f"unix://{tmp_path}/s") as client,
    ):
        client.save_backup("backup")
        apply_count(cluster.leader(), 2, b"later")
        yield client


@pytest.fixture
def created(cluster: Cluster, client: RaftClient, monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each new snapshot of the leader, whether it is a restored one."""
    store, found = internals_of(cluster.leader().node).snapshots, []
    create = store.create

    def record(*arguments: Any, unsettled: bool = False) -> Any:
        found.append(unsettled)
        return create(*arguments, unsettled=unsettled)

    monkeypatch.setattr(store, "create", record)
    return found


def upload(client: RaftClient, missing: int = 0) -> bytes:
    """Send the backup except for its last `missing` bytes, and return the transfer id."""
    with open_backup("backup") as (meta, reader):
        number = client._request_once("begin_restore", backup_client.pack_metadata(meta))
        client._request_once("write_restore", number, 0, reader.read(meta.size - missing))
    return bytes(number)


def test_a_restore_on_a_busy_leader_takes_one_snapshot_before_the_upload_and_one_after(
    cluster: Cluster, created: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    request = RaftClient._request_once

    def write_first(self: RaftClient, method: str, *arguments: Any) -> Any:
        if ("state" in method and "replaced" not in method) or method == "begin_restore":
            apply_count(cluster.leader(), 1, b"meanwhile")
        return request(self, method, *arguments)

    monkeypatch.setattr(RaftClient, "_request_once", write_first)

    assert main(["restore", "backup"]) == 0
    assert created == [False, True, False]
    assert len(cluster.assert_same_state()) == 3


def test_an_unchanged_state_is_not_snapshotted_again(
    client: RaftClient, created: list[bool]
) -> None:
    assert client.save_backup("one") == client.save_backup("two")
    assert created == [False]


def test_a_refused_restore_keeps_the_writes_since_the_backup(
    cluster: Cluster, client: RaftClient, created: list[bool], tmp_path: Path
) -> None:
    (tmp_path / "junk").write_bytes(b"junk")
    with open_backup("backup") as (meta, _), open("junk", "rb") as junk:
        write_backup(replace(meta, checksum=""), junk, "foreign")

    with pytest.raises(RestoreFailedError):
        client.restore_backup("foreign")

    client.read_barrier().result(WAIT_TIMEOUT)
    assert created == [True, False]
    assert len(cluster.assert_same_state()) == 5


def test_a_truncated_upload_changes_nothing(cluster: Cluster, client: RaftClient) -> None:
    with pytest.raises(SnapshotCorruptError):
        client._request_once("restore", upload(client, missing=1))

    assert len(cluster.assert_same_state()) == 5


def test_damage_is_found_without_the_clients_own_pass(cluster: Cluster, client: RaftClient) -> None:
    with open("backup", "r+b") as file:
        file.seek(62)  # just after the zip header
        byte = file.read(1)[0]
        file.seek(62)
        file.write(bytes([byte ^ 1]))

    with pytest.raises(SnapshotCorruptError):
        client.restore_backup("backup", verify=False)

    assert len(cluster.assert_same_state()) == 5


def test_a_complete_upload_that_is_dropped_changes_nothing(
    cluster: Cluster, client: RaftClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore_upload, "_ABORT_TIMEOUT", WAIT_TIMEOUT)
    client._request_once("drop_copy", upload(client))
    assert len(cluster.assert_same_state()) == 5

    client.restore_backup("backup")
    assert len(cluster.assert_same_state()) == 3


def test_a_stalled_upload_is_aborted(
    cluster: Cluster, client: RaftClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore_upload, "_STALL_TIMEOUT", 0.01)
    with open_backup("backup") as (meta, _):
        number = client._request_once("begin_restore", backup_client.pack_metadata(meta))
    client._request_once("write_restore", number, 0, b"")
    wait_for(
        lambda: all(each.name != "raft-upload" for each in threading.enumerate()), WAIT_TIMEOUT
    )

    with pytest.raises(SnapshotError, match="stalled"):
        client._request_once("restore", number)
    assert len(cluster.assert_same_state()) == 5


def test_an_upload_that_loses_its_leader_says_that_nothing_was_replaced(
    cluster: Cluster, client: RaftClient, created: list[bool]
) -> None:
    leader, other = cluster.leader(), cluster.add()
    leader.node.add_voter(other.id, other.address).result(WAIT_TIMEOUT)
    number = upload(client)
    wait_for(lambda: True in created, WAIT_TIMEOUT)
    cluster.stop(other)
    wait_for(
        lambda: all(each.name != "raft-upload" for each in threading.enumerate()), WAIT_TIMEOUT
    )

    with pytest.raises(SnapshotError, match="nothing was replaced"):
        client._request_once("restore", number)
