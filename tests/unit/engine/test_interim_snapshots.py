"""Test that the snapshots which releases need neither displace nor postpone the regular ones."""

import pytest

from raft.snapshots import FileSnapshotStore
from tests.unit.sole_server import SoleServer


@pytest.fixture
def server(tmp_path):
    server = SoleServer()
    server.snapshots = FileSnapshotStore(tmp_path, runtime=server.runtime)
    server.stores = server.store, server.store, server.snapshots
    return server


def indexes(server):
    return [meta.index for meta in server.snapshots.list()]


def test_restarts_keep_the_regular_snapshots_and_the_log(server):
    node = server.start(release="a", trailing_logs=0)
    for command in b"1", b"2":
        node.apply(command).result(1)
        node.snapshot().result(1)
    regular, first = indexes(server), server.store.first_index()
    server.stop()

    for _ in range(3):
        server.run(b"3", release="a", trailing_logs=0)

    assert indexes(server) == [server.store.last_index(), *regular]
    assert server.store.first_index() == first


def test_the_first_state_of_a_release_outlasts_its_restarts(server):
    server.run(b"1", release="a")
    (sealed,) = indexes(server)

    for _ in range(3):
        server.run(b"2", release="b")

    assert indexes(server) == [server.store.last_index(), sealed]


def test_restarts_do_not_postpone_the_regular_snapshot(server):
    settings = {
        "release": "a",
        "snapshot_threshold": 15,
        "snapshot_interval": 10,
        "trailing_logs": 0,
    }
    for _ in range(5):
        server.run(b"1", **settings)
    assert server.store.first_index() == 1

    server.start(**settings)
    server.runtime.advance(20)

    assert server.store.first_index() != 1
    server.stop()
