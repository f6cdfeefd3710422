"""Test that a sole `SQLiteFSM` needs no earlier code, although its switches take no snapshot."""

import shutil
from contextlib import closing, contextmanager

import pytest

import raft
from raft.transport.inmem import InmemTransport
from raftsqlite import SQLiteFSM, SQLiteStore, reading

pytestmark = pytest.mark.real_time

MEMBERS = raft.Configuration([raft.Server("n1", "n1")])
TIMEOUT = 30


def machine(folder, price):
    def apply(db, _command):
        db["orders"].insert({"price": price})

    return SQLiteFSM(folder, apply)


@contextmanager
def stores(folder):
    with closing(SQLiteStore(folder / "raft.db")) as store:
        yield store, store, raft.FileSnapshotStore(folder)


def order(folder, release, price):
    """Start a node with that code, order once, and stop it."""
    config = raft.Config("n1", release=release)
    with stores(folder) as parts:
        if not raft.has_existing_state(*parts):
            raft.bootstrap_cluster(config, *parts, MEMBERS)
        with raft.Raft(config, machine(folder, price), *parts, InmemTransport("n1")) as node:
            try:
                node.call(b"", TIMEOUT)
            except raft.RaftError as error:
                raise node.failure or error from None


def prices(folder):
    with reading(folder) as db:
        return [row["price"] for row in db["orders"].rows]


def test_a_recovery_continues_from_the_database(tmp_path):
    order(tmp_path, "a", 5)
    order(tmp_path, "b", 7)

    with stores(tmp_path) as parts:
        raft.recover_cluster(raft.Config("n1", release="c"), machine(tmp_path, 9), *parts, MEMBERS)
    order(tmp_path, "c", 9)

    assert prices(tmp_path) == [5, 7, 9]


def test_a_lost_database_is_rebuilt_across_a_harmless_edit(tmp_path):
    order(tmp_path, "a", 5)
    order(tmp_path, "b", 5)
    shutil.rmtree(tmp_path / "state")

    order(tmp_path, "c", 5)

    assert prices(tmp_path) == [5, 5, 5]


def test_a_lost_database_is_not_rebuilt_with_another_price(tmp_path):
    order(tmp_path, "a", 5)  # the snapshot with which the first release begins may include this
    order(tmp_path, "a", 5)
    shutil.rmtree(tmp_path / "state")

    with pytest.raises(raft.RaftError) as refusal:
        order(tmp_path, "b", 7)
    order(tmp_path, "a", 5)

    assert "belongs to release a" in str(refusal.value)
    assert prices(tmp_path) == [5, 5, 5]
