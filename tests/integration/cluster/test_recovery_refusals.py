"""A recovery refuses beforehand what the next start would refuse, and changes nothing."""

from dataclasses import replace

import pytest

import raft
from raft.snapshots import InmemSnapshotStore
from raft.transport import InmemTransport
from raftsqlite import SQLiteStore
from tests.integration.cli.hosts import QUICK, WAIT_TIMEOUT, Ledger

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

MEMBERS = {"n1": "db1:7000"}


class UnreadableLedger(Ledger):
    def restore(self, reader):
        raise NotImplementedError


def start(folder):
    transport = InmemTransport(MEMBERS["n1"])
    return raft.open_node(folder, Ledger(), "n1", MEMBERS, config=QUICK, transport=transport)


def recover(folder, snapshots=raft.FileSnapshotStore, name="n1", members=MEMBERS, machine=Ledger):
    configuration = raft.Configuration([raft.Server(*each) for each in members.items()])
    with SQLiteStore(folder / "raft.db") as store:
        stores = store, store, snapshots(folder)
        raft.recover_cluster(raft.Config(name), machine(), *stores, configuration)


@pytest.fixture
def folder(tmp_path):
    with start(tmp_path) as node:
        node.call(b"paid", WAIT_TIMEOUT)
    return tmp_path


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        ({"snapshots": lambda i: raft.FileSnapshotStore(i / "snapshots")}, "Pass FileSnapshot"),
        ({"snapshots": lambda _: InmemSnapshotStore()}, "Pass FileSnapshot"),
        ({"members": {"n1": "db1"}}, "has no port"),
        ({"machine": UnreadableLedger}, "NotImplementedError"),
    ],
)
def test_a_mistake_is_refused_and_the_corrected_call_keeps_every_write(folder, mistake, words):
    with pytest.raises(raft.RaftError, match=words):
        recover(folder, **mistake)
    assert not list(folder.glob("**/before-recovery-*"))

    recover(folder)

    with start(folder) as node:
        assert node.query(b"", WAIT_TIMEOUT) == ["paid"]


def test_a_second_recovery_does_not_drop_what_the_first_has_saved_elsewhere(folder, monkeypatch):
    # Neither an idle second nor a clean stop may put the last command into a snapshot.
    monkeypatch.setattr("raft.engine.fsm.snapshotter._CHEAP_SECONDS", 0)
    with start(folder) as node:
        node.call(b"shipped", WAIT_TIMEOUT)
        node.snapshot().result()
        node.call(b"returned", WAIT_TIMEOUT)
        node._lifecycle.begin_shutdown()
    (folder / "raft.committed").unlink()  # so nothing shows which folder the node has used
    recover(folder, lambda i: raft.FileSnapshotStore(i / "wrong"))

    with pytest.raises(raft.CantRecoverError, match="earlier recovery"):
        recover(folder)

    (saved,) = folder.glob("wrong/snapshots/*")
    saved.rename(folder / "snapshots" / saved.name)
    with start(folder) as node:
        assert node.query(b"", WAIT_TIMEOUT) == ["paid", "shipped", "returned"]


def test_a_recovery_can_be_repeated_and_can_choose_another_kind_of_address(folder):
    recover(folder, members={"n1": "in memory"})
    recover(folder)

    with start(folder) as node:
        assert node.query(b"", WAIT_TIMEOUT) == ["paid"]


def test_a_folder_can_be_recovered_under_a_new_id_for_a_node_without_open_node(folder, caplog):
    recover(folder, name="n2", members={"n2": "db2:7000"})

    assert "belong to server n1" in caplog.text
    with SQLiteStore(folder / "raft.db") as store:
        parts = store, store, raft.FileSnapshotStore(folder), InmemTransport("db2:7000")
        with raft.Raft(replace(QUICK, local_id="n2"), Ledger(), *parts) as node:
            assert node.query(b"", WAIT_TIMEOUT) == ["paid"]


def test_a_recovery_under_a_mistaken_id_can_be_repeated(folder):
    recover(folder, name="n2", members={"n2": "db2:7000"})

    recover(folder)

    with start(folder) as node:
        assert node.query(b"", WAIT_TIMEOUT) == ["paid"]
