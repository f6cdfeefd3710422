"""Test the core that all roles share: persisting state before publishing it, and stepping down."""

import logging

import pytest

from raft.consensus.core import NodeLogger, StoppingError
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import Apply, Bootstrap, ReadConfirmed, SnapshotReceived
from raft.consensus.state import HardState, NodeState
from raft.consensus.storage.store_recovery import recover_disk, wait_for_writes
from raft.errors import (
    NotLeaderError,
    RaftInternalError,
    ShutdownNotAppliedError,
    StorageFailedError,
)
from raft.futures import ApplyFuture, Future, IndexFuture
from raft.messages import AppendEntriesRequest, InstallSnapshotRequest
from raft.observer import LeaderObservation
from raft.runtime import Deadline, ThreadRuntime
from raft.testing.script import Asked, ScriptedNode, configuration_entry, entries, header, servers
from raft.types import EntryID, LogType, RaftState, SnapshotMeta
from tests.unit.roles.fixtures import failing


def node_with(*terms, **more):
    return ScriptedNode(log=entries(2, terms=terms), **more)


def append(term, prev, logs=(), commit=0):
    return AppendEntriesRequest(header("n2"), term, *prev, tuple(logs), commit)


# ---- transitions ----


def test_a_transition_is_observed_once():
    node = node_with()

    node.core.become(RaftState.CANDIDATE)
    node.core.become(RaftState.CANDIDATE)

    assert node.events == [RaftState.CANDIDATE]


def test_a_leader_is_observed_when_it_changes():
    node = node_with()

    node.core.set_leader("n2", "n2:1")
    node.core.set_leader("n2", "n2:1")
    node.core.set_leader("", "")

    assert node.events == [LeaderObservation("n2:1", "n2"), LeaderObservation("", "")]


def test_a_newer_term_is_durable_before_it_is_known():
    node = node_with()
    seen = []
    node.store.before_write = lambda _: seen.append(node.core.state.term)

    node.core.adopt_term(5)

    assert (seen, node.core.state.term) == ([1], 5)


@pytest.mark.parametrize("term", [1, 2])
def test_an_older_or_equal_term_changes_nothing(term):
    node = node_with(hard_state=HardState(2, "n3", "n3:1"))

    node.core.adopt_term(term)

    assert node.core.hard_state == HardState(2, "n3", "n3:1")
    assert node.store.writes == []


# ---- writing ----


def test_clients_are_refused_while_the_main_thread_waits_for_its_disk():
    node = node_with()
    node.core.set_leader("n2", "n2:1")
    door = node.runtime.event()
    main = node.runtime.spawn("main", lambda: node.core.write("slow", door.wait))
    node.runtime.run()

    future = node.apply(b"x")

    assert future.error(0).leader_id == "n2"
    door.set()
    node.runtime.run()
    assert not main.is_alive()


def test_a_bootstrap_waits_for_the_write_that_the_main_thread_waits_for():
    """It may be the entry of another server that was bootstrapped alike."""
    node = node_with()
    door = node.runtime.event()
    node.runtime.spawn("main", lambda: node.core.write("slow", door.wait))
    node.runtime.run()
    future = Future(node.host)

    message = Bootstrap(node.configuration, None, future)
    node.core.inbox.submit(message, Deadline(node.runtime, 0))
    node.runtime.run()
    assert not future.done()
    door.set()
    node.runtime.run()

    assert node.core.inbox.take(None) is message


def test_a_shutdown_gets_through_to_a_main_thread_that_waits_for_its_disk():
    """Covers serialized writes."""
    node = node_with()
    door, ended = node.runtime.event(), []

    def main():
        try:
            node.core.write("slow", door.wait)
        except StoppingError:
            ended.append("stopped")

    node.runtime.spawn("main", main)
    node.runtime.run()

    node.core.inbox.close()
    node.runtime.run()

    assert ended == ["stopped"]


# ---- write invariants when stepping down ----


def test_a_tail_that_is_not_durable_is_forgotten_with_its_configuration():
    """Covers stepping down."""
    node = node_with(1)
    changed = servers("n1", "n2", "n3", "n4")
    node.core.raft_log.append([*entries(3, terms=(1,)), configuration_entry(4, 1, changed)])
    node.core.membership.append_as_leader(4, changed)
    node.core.publish_log()

    wait_for_writes(node.core)

    assert node.core.raft_log.last() == EntryID(1, 2)
    assert node.core.state.published().last_log == EntryID(1, 2)
    assert node.core.membership.latest == node.configuration
    assert node.core.state.published().configuration_index == 1


def test_settling_waits_for_the_write_under_way():
    """Covers stepping down."""
    node = node_with(1)
    door = node.runtime.event()
    node.store.before_write = lambda _: door.wait()
    node.core.raft_log.append(entries(3, terms=(1,)))
    node.core.disk.submit("entries", node.core.raft_log.store_tail)
    node.runtime.run()
    ended = []

    node.runtime.spawn("main", lambda: ended.append(wait_for_writes(node.core)))
    node.runtime.run()
    assert ended == []
    door.set()
    node.runtime.run()

    assert ended == [None]
    assert node.core.raft_log.last() == EntryID(1, 3)


def committed_ahead_of_the_disk(tail):
    """A node whose tail the others have committed, and its own disk has not got."""
    node = node_with(1)
    node.core.raft_log.append(tail)
    for log in tail:
        if log.type is LogType.CONFIGURATION:
            node.core.membership.append_as_leader(log.index, servers("n1", "n2", "n3", "n4"))
    node.core.apply_committed(tail[-1].index)
    node.runtime.run()
    return node


def test_the_next_leader_resends_entries_committed_ahead_of_the_disk():
    """Covers commit ahead of the disk."""
    node = committed_ahead_of_the_disk(entries(3, terms=(1, 1)))
    wait_for_writes(node.core)
    assert node.core.raft_log.last() == EntryID(1, 2)

    asked = node.ask(append(2, (2, 1), entries(3, terms=(1, 1, 2)), commit=5))

    assert asked.response.success
    assert node.fsm.commands() == [b"2/1", b"3/1", b"4/1", b"5/2"]


def test_a_configuration_committed_ahead_of_the_disk_comes_back_as_well():
    """Covers commit ahead of the disk: storing missing or older entries truncates nothing."""
    changed = servers("n1", "n2", "n3", "n4")
    tail = [*entries(3, terms=(1,)), configuration_entry(4, 1, changed)]
    node = committed_ahead_of_the_disk(tail)
    wait_for_writes(node.core)

    node.ask(append(2, (2, 1), tail[:1]))
    members = node.core.membership
    assert (members.latest, members.latest_index) == (changed, 4)
    asked = node.ask(append(2, (3, 1), [*tail[1:], *entries(5, terms=(2,))], commit=5))

    assert asked.response.success
    assert (members.latest, members.latest_index, members.is_stable()) == (changed, 4, True)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_log_that_ends_before_the_own_snapshot_is_dropped_whole(is_late):
    """Covers commit ahead of the disk and snapshot installation: no hole may be left between them.

    A snapshot may be written while leadership ends, and known after the log was read anew.
    """
    node = committed_ahead_of_the_disk(entries(3, terms=(1, 1)))
    if is_late:
        wait_for_writes(node.core)
    node.core.on_snapshot_taken(SnapshotMeta("s", 4, 1, node.configuration, 1))
    if not is_late:
        wait_for_writes(node.core)

    asked = node.ask(append(2, (4, 1), entries(5, terms=(2,))))

    assert asked.response.success
    assert node.stored() == [(5, 2)]
    assert node.core.state.published().last_log == EntryID(2, 5)


def test_a_log_that_cannot_be_dropped_now_is_dropped_once_the_disk_is_fit():
    """Covers stepping down: until then nothing is decided."""
    node = committed_ahead_of_the_disk(entries(3, terms=(1, 1)))
    node.core.on_snapshot_taken(SnapshotMeta("s", 4, 1, node.configuration, 1))
    node.store.before_write = failing

    wait_for_writes(node.core)
    refused = node.ask(append(2, (4, 1), entries(5, terms=(2,))))
    node.store.before_write = lambda _: None

    assert isinstance(refused.error, StorageFailedError)
    assert recover_disk(node.core)
    assert node.stored() == []


# ---- recovering ----


@pytest.mark.parametrize("is_fit", [True, False])
def test_a_fault_lasts_until_a_probe_succeeds(is_fit):
    node = node_with(1)
    node.store.before_write = failing
    with pytest.raises(StorageFailedError):
        node.core.save_hard_state(HardState(5))
    if is_fit:
        node.store.before_write = lambda _: None

    assert recover_disk(node.core) is is_fit

    assert (node.core.storage_error is None, node.core.disk.is_healthy()) == (is_fit, is_fit)


def test_disk_recovery_loads_hard_state_stored_by_a_failed_write():
    """After an error the stores alone know."""
    node = node_with(1)

    def store_and_fail():
        HardState(5, "n2", "n2:1").save(node.store)
        raise OSError("power flickered")

    with pytest.raises(StorageFailedError):
        node.core.write("vote record", store_and_fail)

    assert recover_disk(node.core)
    assert (node.core.hard_state, node.core.state.term) == (HardState(5, "n2", "n2:1"), 5)


def test_disk_recovery_does_not_take_an_uncommitted_configuration_for_committed():
    changed = servers("n1", "n2", "n3", "n4")
    node = node_with(1)
    node.ask(append(1, (2, 1), [configuration_entry(3, 1, changed)], commit=2))
    node.store.before_write = failing
    with pytest.raises(StorageFailedError):
        node.core.save_hard_state(HardState(5))
    node.store.before_write = lambda _: None

    assert recover_disk(node.core)

    members = node.core.membership
    assert (members.committed, members.latest) == (node.configuration, changed)


def test_a_vote_record_that_fell_back_halts():
    """A disk that lost a durable vote must not vote again."""
    node = node_with(1, hard_state=HardState(5, "n2", "n2:1"))
    HardState(4).save(node.store)

    with pytest.raises(RaftInternalError, match="stored term has decreased"):
        wait_for_writes(node.core)


# ---- compaction ----


@pytest.mark.parametrize(
    ("trailing", "covered", "first"),
    [(3, 9, 8), (0, 4, 5), (100, 9, 1)],
    ids=["up to the trailing entries", "not beyond the snapshot", "a short log not at all"],
)
def test_a_snapshot_compacts_the_log(trailing, covered, first):
    node = node_with(*[1] * 9, config={"trailing_logs": trailing})

    node.core.on_snapshot_taken(SnapshotMeta("s", covered, 1, node.configuration, 1))
    node.runtime.run()

    assert [index for index, _ in node.stored()] == list(range(first, 11))
    assert node.core.state.published().last_snapshot == EntryID(1, covered)


# ---- refusing ----


def test_a_refusal_names_the_leader():
    node = node_with()
    node.core.set_leader("n2", "n2:1")

    error = node.core.not_leader_error()

    assert (type(error), error.leader_id, error.leader_address) == (NotLeaderError, "n2", "n2:1")


def test_leftovers_of_a_closed_inbox_are_answered():
    """Readers may be confirmed between the leader's word and the state machine's."""
    node = node_with()
    inbox = node.core.inbox
    command, reader = ApplyFuture(node.host), IndexFuture()
    asked, snapshot = Asked(append(1, (0, 0))), Asked(InstallSnapshotRequest(header("n2"), 1, 9, 1))
    inbox.submit(Apply(LogType.COMMAND, b"", b"", command), Deadline(node.runtime, None))
    inbox.deliver(asked.rpc)
    inbox.post(SnapshotReceived(snapshot.rpc, None, None))
    inbox.close()
    inbox.handle_or_post(ReadConfirmed(7, (reader,)))

    node.core.fail_queued_requests()

    for error in (command.error(0), reader.exception(0), asked.error, snapshot.error):
        assert isinstance(error, ShutdownNotAppliedError)


def test_a_follower_refuses_what_only_a_leader_does():
    """Covers REP-02 and ETC-46 of tests/scenarios.md."""
    node = node_with()
    future = ApplyFuture(node.host)

    node.play(Follower, Apply(LogType.COMMAND, b"", b"", future))

    assert isinstance(future.error(0), NotLeaderError)


def test_an_id_with_a_percent_sign_does_not_spoil_the_log(caplog):
    log = NodeLogger(logging.getLogger("raft"), "n%d", NodeState(ThreadRuntime()))

    log.warning("x=%s", 1)

    assert caplog.messages == ["node=n_d term=0 x=1"]
