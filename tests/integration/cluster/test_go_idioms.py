"""Programs that are ported from hashicorp/raft keep their habits."""

import queue
from contextlib import ExitStack

import pytest

from raft import Configuration, Raft, Server
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import fast_config, wait_for
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from tests.integration.cluster.helpers import ANSWER


@pytest.fixture
def start():
    """Start a node whose timeouts are too long for an accidental election."""

    def start(name, logs=None, stable=None, snapshots=None, transport=None, fsm=None, **settings):
        config = fast_config(name)
        config.heartbeat_timeout = config.election_timeout = config.leader_lease_timeout = 5.0
        for setting, value in settings.items():
            setattr(config, setting, value)
        transport = transport or TCPTransport("127.0.0.1:0")
        stack.callback(transport.close)
        stores = logs or InmemStore(), stable or InmemStore(), snapshots or InmemSnapshotStore()
        node = stack.enter_context(Raft(config, fsm or RecordingFSM(), *stores, transport))
        return node, transport.local_addr()

    with ExitStack() as stack:
        yield start


def found(start, **parts):
    node, address = start("n1", **parts)
    node.bootstrap_cluster(Configuration([Server("n1", address)])).result(ANSWER)
    node.wait_for_leader(ANSWER)
    return node


def test_membership_changes_with_the_timeout_0_wait_for_their_turn(start):
    addresses = {name: start(name)[1] for name in ("n2", "n3", "n4")}
    node = found(start)

    changes = [
        node.add_voter("n2", addresses["n2"], 0, 0),
        node.add_voter("n3", addresses["n3"], 0, 0, catch_up=True),
        node.add_nonvoter("n4", addresses["n4"], 0, 0),
        node.demote_voter("n4", 0, 0),
        node.remove_server("n4", 0, 0),
    ]

    assert [change.error(ANSWER) for change in changes] == [None] * 5
    members = node.get_configuration().configuration()
    assert sorted(server.id for server in members.voters()) == ["n1", "n2", "n3"]
    assert members.server("n4") is None


def test_a_full_queue_of_commands_does_not_refuse_a_membership_change(start):
    node = found(start, max_append_entries=1)
    address = start("n2")[1]

    for _ in range(20):
        node.apply(b"x", 0)
        assert node.add_nonvoter("n2", address, 0, 0).error(ANSWER) is None


@pytest.mark.parametrize("kind", [queue.Queue, queue.SimpleQueue])
def test_an_unread_queue_gets_every_change_of_leadership(start, kind):
    changes = kind()
    first = found(start, notify_ch=changes)
    second, address = start("n2")
    first.add_voter("n2", address, catch_up=True).result(ANSWER)

    for old, new in (first, second), (second, first):
        old.leadership_transfer().result(ANSWER)
        wait_for(lambda new=new: new.barrier().error(ANSWER) is None)
    first.shutdown().result(ANSWER)

    assert [changes.get_nowait() for _ in range(changes.qsize())] == [True, False, True, False]


def test_a_queue_that_was_shut_down_does_not_stop_the_node(start):
    class Closed(queue.Queue):
        def put(self, *_):
            raise RuntimeError("shut down")

    assert found(start, notify_ch=Closed()).apply(b"x").error(ANSWER) is None


def test_leader_ch_reads_like_a_queue(start):
    node = found(start)
    node.barrier().result(ANSWER)
    channel = node.leader_ch()

    assert (channel.empty(), channel.qsize(), channel.get_nowait()) == (False, 1, True)
    assert (channel.empty(), channel.qsize()) == (True, 0)
    with pytest.raises(queue.Empty):
        channel.get_nowait()
