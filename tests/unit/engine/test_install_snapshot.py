"""Test the InstallSnapshot receiver (section 7) and the rules for snapshot installation."""

import io
from dataclasses import replace

import pytest

from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import SnapshotReceived
from raft.consensus.install_snapshot import SnapshotReceiver
from raft.consensus.state import CLUSTER_ID_KEY, HardState, load_unfinished_restore
from raft.consensus.storage.snapshot_writer import copy_snapshot
from raft.errors import NoThreadError, SnapshotError, StorageFailedError
from raft.messages import AppendEntriesRequest, InstallSnapshotRequest
from raft.snapshots import FileSnapshotStore
from raft.testing.determinism import persisted
from raft.testing.fsm import RecordedSnapshot, RecordingFSM
from raft.testing.script import Asked, ScriptedNode, configuration_entry, entries, header, servers
from raft.types import EntryID, RaftState, SnapshotMeta

MEMBERS = servers("n1", "n2")


CONTENT = persisted(RecordedSnapshot(entries(2, terms=(1, 1))))


def install(term, index, last_term, **more):
    more = {"configuration": MEMBERS, "configuration_index": 1, "size": len(CONTENT)} | more
    return InstallSnapshotRequest(header("n2"), term, index, last_term, **more)


def announced(request):
    """What describes the snapshot of a request, before it has an id."""
    return SnapshotMeta(
        "",
        request.last_log_index,
        request.last_log_term,
        request.configuration,
        request.configuration_index,
        request.size,
    )


@pytest.fixture
def make():
    """Nodes at work; a role runs in a task, so that the end of a transfer is heard."""

    def make_node(*terms, **more):
        node = ScriptedNode(log=entries(2, terms=terms), **more)
        node.start(Follower)
        return node

    return make_node


def send(node, request, content=CONTENT, reader=None, cluster_id=None):
    asked = Asked(request, reader or io.BytesIO(content), cluster_id)
    node.core.inbox.deliver(asked.rpc)
    node.runtime.run()
    return asked


def commit(node, index, term=1):
    node.deliver(AppendEntriesRequest(header("n2"), node.core.state.term, index, term, (), index))


class SlowReader(io.BytesIO):
    """Gives the bytes of a snapshot once it may."""

    def __init__(self, node):
        super().__init__(CONTENT)
        self._runtime, self._door = node.runtime, node.runtime.event()

    def go_on(self):
        self._door.set()
        self._runtime.run()

    def read(self, size=-1, /):
        self._door.wait()
        return super().read(size)


def send_slowly(node, request):
    """Begin to send a snapshot; return what comes of it, and what has the bytes arrive."""
    reader = SlowReader(node)
    return send(node, request, reader=reader), reader.go_on


def fail_to_delete(name):
    if name.startswith("delete"):
        raise OSError("disk")


# ---- whether to take it ----


@pytest.mark.parametrize("is_applied", [True, False], ids=["applied", "failed since"])
def test_a_catch_up_snapshot_that_arrives_after_a_compaction_keeps_the_log(make, is_applied):
    node = make(1, 1, 1, 1, 1, 1, config={"trailing_logs": 0})
    node.core.startup_replay._incoming = 3
    asked, go_on = send_slowly(node, install(1, 3, 1))
    commit(node, 6)
    node.core.on_snapshot_taken(announced(install(1, 6, 1)))
    node.runtime.run()
    assert (asked.response, node.core.raft_log.first_index()) == (None, 7)
    if not is_applied:
        node.core.state.set_applied(0)

    go_on()

    assert asked.response.success
    assert (node.core.raft_log.last_index(), node.fsm.restores) == (7, 0)


@pytest.mark.parametrize(("index", "is_installed"), [(2, False), (3, True)])
def test_a_server_that_cannot_apply_an_entry_installs_a_snapshot_that_covers_it(
    make, index, is_installed
):
    """The log has the snapshot's entries, so the snapshot would otherwise only be acknowledged."""
    node = make(1, 1, 1)
    commit(node, 4)
    node.core.fsm.missed_abort = lambda: 3

    assert send(node, install(1, index, 1)).response.success

    assert bool(node.snapshots.list()) == is_installed


def test_a_snapshot_replaces_state_and_log(make):
    """ETC-60, ETC-67, Figure 5.3: the sender is the leader, and passes the cluster id check."""
    node = make()

    asked = send(node, install(5, 9, 2), cluster_id="c1")

    assert (asked.response.success, asked.response.term) == (True, 5)
    assert node.fsm.commands() == [b"2/1", b"3/1"]
    published = node.core.state.published()
    assert (published.last_log, published.last_snapshot) == (EntryID(2, 9), EntryID(2, 9))
    assert (published.commit_index, published.applied_index) == (9, 9)
    assert published.configuration == MEMBERS
    assert HardState.load(node.store) == HardState(5)
    assert node.core.state.leader == ("n2:1", "n2")
    assert node.store.get(CLUSTER_ID_KEY) == b"c1"


def test_a_leader_with_a_stale_term_is_rejected(make):
    node = make(3)

    asked = send(node, install(2, 9, 2))

    assert (asked.response.success, asked.response.term) == (False, 3)
    assert node.snapshots.list() == []
    assert node.core.state.leader == ("", "")


def test_a_candidate_yields_to_a_snapshot_of_its_own_term():
    """T5 (b)"""
    node = ScriptedNode(hard_state=HardState(2, "n1", "n1:1"))
    asked = Asked(install(2, 9, 2), io.BytesIO(CONTENT))

    node.play(Candidate, asked)

    assert node.core.state.role is RaftState.FOLLOWER


def test_a_snapshot_that_replaces_the_log_clears_the_rejected_leaders(make):
    """The one that contradicted it may have been removed and added again in what it covers."""
    node = make()
    node.core.incarnations.distrust("n3")()
    assert node.core.incarnations.distrusted_servers() == ["n3"]

    send(node, install(2, 9, 2))

    assert node.core.incarnations.distrusted_servers() == []
    assert node.restarted().core.incarnations.distrusted_servers() == []


@pytest.mark.parametrize("index", [1, 2, 3])
def test_a_snapshot_of_what_is_committed_is_acknowledged_and_not_installed(make, index):
    """ETC-65, snapshot installation, H4: the state never goes backwards."""
    node = make(1, 1)
    commit(node, 3)

    asked = send(node, install(1, index, 1))

    assert asked.response.success
    assert (node.snapshots.list(), node.fsm.restores) == ([], 0)
    assert node.core.state.applied_index == 3


@pytest.mark.parametrize("applied", [5, 6])
def test_a_snapshot_of_what_is_committed_is_installed_where_the_log_lacks_it(make, applied):
    """Covers commit ahead of the disk: a leader whose disk failed may lack committed entries.

    Found by the simulation: acknowledged and not installed, it was sent for ever.
    """
    node = make(*(1,) * (applied - 1))
    commit(node, applied)
    node.store.delete_range(4, applied)
    node.core.raft_log.reload()

    asked = send(node, install(1, 5, 1))
    following = Asked(AppendEntriesRequest(header("n2"), 1, 5, 1, entries(6, terms=(1, 1)), 7))
    node.core.inbox.deliver(following.rpc)
    node.runtime.run()

    assert (asked.response.success, following.response.success) == (True, True)
    assert (node.fsm.restores, node.core.state.applied_index) == (0, 7)
    assert node.fsm.commands() == [b"%d/1" % index for index in range(2, 8)]


def test_the_same_snapshot_again_is_acknowledged_and_not_installed(make):
    """Covers snapshot installation."""
    node = make()
    send(node, install(2, 9, 2))

    asked = send(node, install(2, 9, 2))

    assert (asked.response.success, node.fsm.restores) == (True, 1)


@pytest.mark.parametrize("version", [2, 99])
def test_an_unknown_version_is_refused(make, version):
    asked = send(make(), install(2, 9, 2, snapshot_version=version))

    assert isinstance(asked.error, SnapshotError)


@pytest.mark.parametrize("peers", [servers(), servers("n1", "n1"), servers(nonvoters=["n1"])])
@pytest.mark.parametrize("version", [0, 1])
def test_a_snapshot_without_usable_peers_is_refused(make, version, peers):
    """SNP-11: our requests have no list of peers beside the configuration, whatever the version."""
    node = make()

    asked = send(node, install(2, 9, 2, snapshot_version=version, configuration=peers))

    assert isinstance(asked.error, SnapshotError)
    assert "no usable peers" in str(asked.error)
    assert (node.snapshots.list(), node.core.state.term) == ([], 1)
    assert send(node, install(2, 9, 2)).response.success


def test_a_snapshot_of_the_oldest_version_is_installed_as_one_of_today(make):
    """GAP-16, over the wire."""
    node = make()

    assert send(node, install(2, 9, 2, snapshot_version=0)).response.success

    (meta,) = node.snapshots.list()
    assert (meta.version, meta.index, meta.configuration) == (1, 9, MEMBERS)
    assert node.fsm.commands() == [b"2/1", b"3/1"]


def test_a_node_whose_disk_has_failed_rejects_a_snapshot(make):
    node = make()
    node.core.storage_error = OSError("disk")
    term = node.core.state.term

    assert isinstance(send(node, install(term + 1, 9, 2)).error, StorageFailedError)
    assert node.core.state.term == term


def test_a_disk_that_failed_meanwhile_ends_the_installation(make):
    node = make()
    asked, go_on = send_slowly(node, install(2, 9, 2))
    node.core.storage_error = OSError("disk")

    go_on()

    assert isinstance(asked.error, StorageFailedError)
    assert (node.fsm.restores, node.core.state.commit_index) == (0, 0)


# ---- taking it in (large messages) ----


def test_the_node_answers_others_while_the_bytes_come_in(make):
    """Covers large messages."""
    node = make(1)

    asked, go_on = send_slowly(node, install(1, 9, 1))
    other = node.deliver(AppendEntriesRequest(header("n2"), 1, 2, 1))
    assert (asked.is_answered, other.response.success) == (False, True)
    go_on()

    assert asked.response.success


def test_a_second_snapshot_at_the_same_time_is_refused(make):
    node = make()
    _, go_on = send_slowly(node, install(2, 9, 2))

    assert not send(node, install(2, 9, 2)).response.success

    go_on()
    assert send(node, install(2, 12, 2)).response.success


def test_a_snapshot_of_an_earlier_leader_does_not_keep_that_of_a_later_one_waiting(make):
    """It comes to nothing, and its sender may be gone: the receiver only finds out in time."""
    node = make()
    old, end_old = send_slowly(node, install(2, 9, 2))

    new, end_new = send_slowly(node, install(3, 12, 2))
    assert not new.is_answered
    assert isinstance(old.error, SnapshotError)  # so its sender stops, and its stream ends
    end_old()
    assert node.core.raft_log.last_index() == 1
    assert not send(node, install(3, 12, 2)).response.success  # the later one is still under way
    end_new()

    assert new.response.success
    assert node.core.raft_log.last() == EntryID(2, 12)


@pytest.mark.parametrize("content", [CONTENT[:-1], CONTENT + b"x", b""])
def test_fewer_or_more_bytes_than_announced_are_an_error(make, content):
    node = make()

    asked = send(node, install(2, 9, 2), content)

    assert isinstance(asked.error, SnapshotError)
    assert (node.snapshots.list(), node.core.state.commit_index) == ([], 0)


def test_a_lack_of_threads_refuses_one_snapshot_and_not_the_next(make):
    node = make()
    node.runtime.no_thread_for = "install"
    asked = send(node, install(2, 9, 2))

    node.runtime.no_thread_for = ""

    assert isinstance(asked.error, NoThreadError)
    assert send(node, install(2, 9, 2)).response.success


class Broken(io.BytesIO):
    def read(self, size=-1, /):
        raise OSError("connection")


def test_a_stream_that_breaks_leaves_nothing_behind(tmp_path):
    snapshots = FileSnapshotStore(tmp_path)

    with pytest.raises(OSError, match="connection"):
        copy_snapshot(snapshots, announced(install(2, 9, 2)), Broken())

    assert [path for path in tmp_path.rglob("*") if path.name.endswith((".tmp", ".bin"))] == []


def test_a_stream_that_breaks_is_an_error_and_the_next_one_is_taken(make):
    node = make()

    asked = send(node, install(2, 9, 2), reader=Broken())

    assert isinstance(asked.error, OSError)
    assert send(node, install(2, 9, 2)).response.success


@pytest.mark.parametrize("unsettled", [True, False])
@pytest.mark.parametrize("term", [2, 3])
def test_a_leader_heard_meanwhile_ends_the_installation(make, term, unsettled):
    """Covers large messages and user restore: the main thread checks again after the transfer.

    A snapshot that is not installed is removed. In the same-term case, the sender used another
    server's name and has since been removed.
    """
    node = make()
    asked, go_on = send_slowly(node, install(2, 9, 2, unsettled=unsettled))
    node.deliver(AppendEntriesRequest(header("n3"), term))

    go_on()

    assert (asked.response.success, asked.response.term) == (False, term)
    assert (node.fsm.restores, node.core.state.commit_index) == (0, 0)
    assert node.snapshots.list() == []


def test_a_candidacy_begun_meanwhile_ends_the_installation():
    """Covers large messages: one that asks for pre-votes is still in the leader's term."""
    node = ScriptedNode()
    request = install(2, 9, 2)
    asked = Asked(request, io.BytesIO(CONTENT))
    meta = copy_snapshot(node.snapshots, announced(request), io.BytesIO(CONTENT))
    node.core.become_follower(2)
    node.core.become(RaftState.CANDIDATE)

    SnapshotReceiver(node.core).finish(SnapshotReceived(asked.rpc, meta, None))

    assert not asked.response.success
    assert (node.fsm.restores, node.core.state.commit_index) == (0, 0)


def test_the_leader_s_snapshot_takes_the_place_of_another_sender_s(make):
    """One that never ends would keep this server from catching up."""
    node = make()
    endless, _ = send_slowly(node, install(2, 9, 2))
    request = replace(install(2, 9, 2), header=header("n3"))

    assert send(node, request).response.success
    assert isinstance(endless.error, SnapshotError)


def test_a_log_that_has_passed_the_snapshot_meanwhile_is_kept(make):
    """Covers large messages, snapshot installation."""
    node = make(1)
    asked, go_on = send_slowly(node, install(1, 3, 1))
    node.deliver(AppendEntriesRequest(header("n2"), 1, 2, 1, tuple(entries(3, terms=(1, 1))), 4))

    go_on()

    assert (asked.response.success, node.fsm.restores) == (True, 0)
    assert node.core.state.applied_index == 4


def test_a_log_that_was_compacted_further_meanwhile_stays(make):
    """It lacks the snapshot's last entry, as a log does that holds another one there."""
    node = make(1, config={"trailing_logs": 0})
    _, go_on = send_slowly(node, install(1, 3, 1))
    node.deliver(AppendEntriesRequest(header("n2"), 1, 2, 1, tuple(entries(3, terms=(1, 1, 1))), 5))
    later = copy_snapshot(node.snapshots, announced(install(1, 4, 1)), io.BytesIO(CONTENT))
    node.core.on_snapshot_taken(later)
    node.runtime.run()
    assert node.store.first_index() == 5

    go_on()

    assert (node.store.first_index(), node.core.raft_log.last_index()) == (5, 5)


# ---- snapshot installation: what becomes of the log ----


def test_a_log_that_holds_the_snapshots_last_entry_is_kept(make):
    """Covers snapshot installation."""
    node = make(1, 1, 1)

    send(node, install(1, 3, 1))

    assert node.stored() == [(1, 1), (2, 1), (3, 1), (4, 1)]
    assert node.core.raft_log.last() == EntryID(1, 4)
    assert node.core.raft_log.snapshot_boundary() == EntryID(1, 3)


@pytest.mark.parametrize(
    ("terms", "index", "last_term"),
    [
        pytest.param((1, 1, 1), 3, 2, id="another term there"),
        pytest.param((1,), 9, 2, id="ends before"),
        pytest.param((1, 1, 1, 1, 1), 4, 2, id="goes on behind in another past"),
    ],
)
def test_a_log_without_the_snapshots_last_entry_is_dropped_whole(make, terms, index, last_term):
    """Covers snapshot installation: the log never has a hole, and nothing divergent below one."""
    node = make(*terms)

    send(node, install(2, index, last_term))

    assert node.stored() == []
    assert node.core.raft_log.last() == EntryID(last_term, index)


def test_replication_goes_on_behind_an_installed_snapshot(make):
    """Covers snapshot installation: the log begins right behind the snapshot."""
    node = make(1)
    send(node, install(2, 9, 2))

    asked = node.deliver(
        AppendEntriesRequest(header("n2"), 2, 9, 2, tuple(entries(10, terms=(2,))), 10)
    )

    assert asked.response.success
    assert node.stored() == [(10, 2)]
    assert node.core.state.applied_index == 10


def test_a_kept_log_is_compacted(make):
    node = make(*[1] * 9, config={"trailing_logs": 2})

    send(node, install(1, 8, 1))

    assert node.store.first_index() == 9


def test_a_log_that_cannot_be_dropped_is_a_failed_disk(make):
    node = make(1)

    node.store.before_write = fail_to_delete
    asked = send(node, install(1, 9, 1))

    assert isinstance(asked.error, StorageFailedError)
    assert node.core.storage_error is not None


def test_a_start_drops_the_log_that_a_crash_has_left_behind_a_snapshot(make):
    """Covers snapshot installation: again at start."""
    node = make(1, 1)

    node.store.before_write = fail_to_delete
    send(node, install(2, 9, 2))
    node.store.before_write = lambda _: None
    node = node.restarted()

    assert node.stored() == []
    assert node.core.raft_log.last() == EntryID(2, 9)
    assert node.fsm.commands() == [b"2/1", b"3/1"]


# ---- configurations, FSM ----


def test_a_later_configuration_in_a_kept_log_stays_the_latest():
    bigger = servers("n1", "n2", "n3", "n4")
    node = ScriptedNode(log=[*entries(2, terms=(1,)), configuration_entry(3, 1, bigger)])
    node.start(Follower)

    send(node, install(1, 2, 1))

    members = node.core.membership
    assert (members.committed, members.latest, members.latest_index) == (MEMBERS, bigger, 3)


@pytest.mark.parametrize("index", [2, 7])
def test_the_configurations_of_a_dropped_log_are_forgotten(index):
    bigger = servers("n1", "n2", "n3", "n4")
    node = ScriptedNode(log=[*entries(2, terms=(1,)), configuration_entry(3, 1, bigger)])
    node.start(Follower)

    send(node, install(2, 9, 2, configuration_index=index))

    members = node.core.membership
    assert (members.latest, members.latest_index, members.is_stable()) == (MEMBERS, index, True)


def test_a_snapshots_configuration_applies_even_if_the_log_cannot_be_dropped(make):
    """Sent again it is known, so there is no second try to take them over."""
    node, bigger = make(1, 1, 1), servers("n1", "n2", "n3", "n4")

    node.store.before_write = fail_to_delete
    send(node, install(2, 9, 2, configuration=bigger, configuration_index=7))
    node.store.before_write = lambda _: None
    node.runtime.advance(0.5)
    asked = send(node, install(2, 9, 2, configuration=bigger, configuration_index=7))

    assert (asked.error, node.stored()) == (None, [])
    members, published = node.core.membership, node.core.state.published()
    assert (members.latest, members.latest_index, members.is_stable()) == (bigger, 7, True)
    assert (published.configuration, published.last_snapshot) == (bigger, EntryID(2, 9))


def test_a_snapshot_that_makes_a_voter_a_nonvoter_is_obeyed(make):
    """Covers ETC-61 and ETC-62 of tests/scenarios.md."""
    node = make()

    send(node, install(2, 9, 2, configuration=servers("n2", nonvoters=["n1"])))
    node.runtime.advance(5.0)

    assert node.core.state.role is RaftState.FOLLOWER


def test_a_snapshot_that_makes_a_nonvoter_a_voter_lets_it_campaign(make):
    """Covers ETC-63 of tests/scenarios.md."""
    node = make(configuration=servers("n2", nonvoters=["n1"]))
    node.runtime.advance(5.0)
    assert node.core.state.role is RaftState.FOLLOWER

    asked = send(node, install(2, 9, 2, configuration=MEMBERS))
    node.runtime.advance(5.0)

    assert asked.response.success
    assert node.core.state.role is RaftState.CANDIDATE


def test_a_restore_that_fails_is_acknowledged_all_the_same():
    """Covers failed restores: the snapshot is durable, the FSM poisoned until a retry."""

    def fail(_):
        raise ValueError("bad")

    node = ScriptedNode(fsm=RecordingFSM(on_restore=fail))
    node.start(Follower)

    asked = send(node, install(2, 9, 2))

    assert asked.response.success
    assert isinstance(node.core.fsm.restores.failure, ValueError)
    assert node.core.state.applied_index == 0
    assert load_unfinished_restore(node.store) == EntryID(2, 9)  # also for one that keeps its state
