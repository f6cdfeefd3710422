"""Test the AppendEntries receiver: each rule of Figure 3.1, and differences from hashicorp/raft."""

from dataclasses import replace

import pytest

from raft.consensus.append_entries import receive_heartbeat
from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.consensus.state import CLUSTER_ID_KEY, HardState
from raft.consensus.storage.store_recovery import recover_disk
from raft.errors import (
    ClusterMismatchError,
    CommittedConflictError,
    RemoteError,
    ShutdownNotAppliedError,
    StorageFailedError,
    UnsupportedProtocolError,
)
from raft.messages import AppendEntriesRequest, RPCHeader
from raft.observer import LeaderObservation
from raft.stores import InmemStore
from raft.testing.script import Asked, ScriptedNode, configuration_entry, entries, header, servers
from raft.types import EntryID, Log, LogType, RaftState
from tests.unit.roles.fixtures import failing
from tests.votes import vote


def node_with(*terms, **more):
    """A node whose log has these terms from index 2 on, behind a configuration of term 1."""
    return ScriptedNode(log=entries(2, terms=terms), **more)


def append(term, prev=(0, 0), logs=(), commit=0, leader="n2"):
    """A request; `prev` is the index and the term of the entry before."""
    return AppendEntriesRequest(header(leader), term, *prev, tuple(logs), commit)


def compacted(node, index):
    """Have a snapshot take the place of the log up to an index."""
    entry = EntryID(node.core.raft_log.term_at(index), index)
    node.core.raft_log.set_snapshot_boundary(entry)
    while node.core.raft_log.compact_step(index):
        pass
    return node


def stored_terms(node):
    return [term for _, term in node.stored()]


# ---- terms (5.1) ----


def test_a_leader_with_a_stale_term_is_rejected():
    """Covers PAP-04, ETC-48 and GAP-01 of tests/scenarios.md. See Figure 3.1, AppendEntries 1."""
    node = node_with(3)

    asked = node.ask(append(2, (2, 3), entries(3, terms=(2,)), commit=2))

    assert (asked.response.success, asked.response.term) == (False, 3)
    assert (stored_terms(node), node.core.state.commit_index) == ([1, 3], 0)
    assert (node.core.state.leader, node.core.state.last_contact) == (("", ""), None)


def test_a_newer_term_is_adopted_and_durable_before_the_answer():
    """Covers PAP-01 and GAP-02 of tests/scenarios.md. See section 5.1."""
    node = node_with(1)

    asked = node.ask(append(5))

    assert (asked.response.success, asked.response.term) == (True, 5)
    assert HardState.load(node.store) == HardState(5)
    assert (node.core.state.term, node.core.state.role) == (5, RaftState.FOLLOWER)


@pytest.mark.parametrize("term", [2, 3])
def test_a_candidate_yields_to_a_leader_of_its_term_or_a_newer_one(term):
    """Covers PAP-02, PAP-13 and GAP-03 of tests/scenarios.md. See section 5.2."""
    node = node_with(1, hard_state=HardState(2, "n1", "n1:1"))
    asked = Asked(append(term))

    node.play(Candidate, asked)

    assert asked.response.success
    assert (node.core.state.role, node.core.state.term) == (RaftState.FOLLOWER, term)
    assert node.core.state.leader == ("n2:1", "n2")


def test_the_leader_is_known_from_its_first_request_on():
    """H16: and one that is refused counts as contact all the same."""
    node = node_with(1)
    node.runtime.advance(5.0)

    asked = node.ask(append(2, (9, 2), leader="n3"))

    assert not asked.response.success
    assert node.core.state.leader == ("n3:1", "n3")
    assert LeaderObservation("n3:1", "n3") in node.events
    assert node.core.state.last_contact == node.runtime.now


# ---- log matching (5.3) ----


@pytest.mark.parametrize("prev", [(3, 1), (3, 3), (4, 2), (9, 9)])
def test_a_mismatched_previous_entry_is_rejected_with_a_hint(prev):
    """Covers PAP-24, GAP-06 and GAP-07 of tests/scenarios.md. See Figure 3.1, AppendEntries 2."""
    node = node_with(1, 2)

    asked = node.ask(append(3, prev, entries(prev[0] + 1, terms=(3,)), commit=3))

    assert (asked.response.success, asked.response.no_retry_backoff) == (False, True)
    assert (asked.response.term, asked.response.last_log) == (3, 3)
    assert (stored_terms(node), node.core.state.commit_index) == ([1, 1, 2], 0)


@pytest.mark.parametrize(
    ("prev", "new", "expected"),
    [
        pytest.param((3, 2), entries(4, terms=(3,)), [1, 1, 2, 3], id="new"),
        pytest.param((2, 1), entries(3, terms=(3, 4)), [1, 1, 3, 4], id="conflict"),
        pytest.param((1, 1), entries(2, terms=(1,)), [1, 1, 2], id="duplicate"),
        pytest.param((1, 1), entries(2, terms=(3,)), [1, 3], id="conflict at the start"),
        pytest.param((1, 1), entries(2, terms=(1, 2, 4)), [1, 1, 2, 4], id="overlapping"),
        pytest.param((3, 2), [], [1, 1, 2], id="nothing"),
        pytest.param((0, 0), [], [1, 1, 2], id="nothing, from the start"),
    ],
)
def test_the_log_becomes_what_the_leader_has(prev, new, expected):
    """PAP-23, PAP-25, ETC-49, GAP-06, H8: Figure 3.1, AppendEntries 2 to 4.

    A shorter list truncates nothing.
    """
    node = node_with(1, 2)

    asked = node.ask(append(4, prev, new))

    assert asked.response.success
    assert stored_terms(node) == expected
    assert asked.response.last_log == len(expected)


@pytest.mark.parametrize(
    ("prev", "new", "writes"),
    [
        pytest.param((3, 2), entries(4, terms=(2, 2)), ["store 4-5"], id="GAP-08"),
        pytest.param((1, 1), entries(2, terms=(1, 2)), [], id="GAP-09"),
        pytest.param((1, 1), entries(2, terms=(1, 2, 2)), ["store 4-4"], id="GAP-10"),
        pytest.param((1, 1), entries(2, terms=(2, 2)), ["replace 2 by 2-3"], id="GAP-11"),
        pytest.param((1, 1), entries(2, terms=(1, 3)), ["replace 3 by 3-3"], id="GAP-12"),
    ],
)
def test_only_missing_or_conflicting_entries_are_written(prev, new, writes):
    """GAP-08, GAP-09, GAP-10, GAP-11, GAP-12: Figure 3.1, AppendEntries 3 and 4."""
    node = node_with(1, 2, hard_state=HardState(3))

    asked = node.ask(append(3, prev, new))

    assert asked.response.success
    assert node.store.writes == writes
    assert node.stored()[-1] == (new[-1].index, new[-1].term)


# ---- durable first ----


def test_entries_are_durable_before_they_are_acknowledged():
    """Entries are durable before acknowledged: a duplicate request also waits for the disk."""
    node = node_with(1)
    door = node.runtime.event()
    node.store.before_write = lambda _: door.wait()
    node.start(Follower)
    request = append(1, (2, 1), entries(3, terms=(1,)))

    both = node.deliver(request), node.deliver(request)
    assert [asked.is_answered for asked in both] == [False, False]
    door.set()
    node.runtime.run()

    assert [asked.response.success for asked in both] == [True, True]
    assert stored_terms(node) == [1, 1, 1]


@pytest.mark.parametrize(
    ("prev", "new"),
    [((3, 1), entries(4, terms=(2,))), ((2, 1), entries(3, terms=(2,)))],
    ids=["storing", "deleting"],
)
def test_entries_are_accepted_when_resent_after_a_failed_write(prev, new):
    """GAP-13, disk failure handling: no acknowledgement before the stores are read anew."""
    node = node_with(1, 1, hard_state=HardState(2))
    before = node.stored()

    node.store.before_write = failing
    assert isinstance(node.ask(append(2, prev, new, commit=4)).error, StorageFailedError)
    assert (node.stored(), node.core.state.commit_index) == (before, 0)
    assert node.core.raft_log.last() == EntryID(1, 3)
    node.store.before_write = lambda _: None
    assert isinstance(node.ask(append(2, (2, 1))).error, StorageFailedError)
    assert recover_disk(node.core)

    assert node.ask(append(2, prev, new)).response.success
    assert node.stored()[-1] == (new[0].index, 2)


def test_after_a_half_done_truncation_the_log_is_what_the_store_still_has():
    """Covers conflict truncation, without the ability: truncated, nothing appended (T4)."""

    class Plain:
        def __init__(self):
            self._inner = InmemStore()
            self.may_store = True

        def __getattr__(self, name):
            if name in ("get_range", "replace_suffix"):
                raise AttributeError(name)
            return getattr(self._inner, name)

        def store_logs(self, logs):
            if not self.may_store:
                raise OSError("disk")
            self._inner.store_logs(logs)

    store = Plain()
    both = configuration_entry(1, 1, servers("n1", "n2"))
    store.store_logs([both, *entries(2, terms=(1, 1))])
    HardState(1).save(store)
    node = ScriptedNode(store=store)
    store.may_store = False

    asked = node.ask(append(2, (1, 1), entries(2, terms=(2,))))
    assert isinstance(asked.error, StorageFailedError)
    store.may_store = True
    recover_disk(node.core)
    asked = node.ask(append(2, (2, 1)))

    assert (asked.response.success, asked.response.last_log) == (False, 1)


# ---- committing ----


@pytest.mark.parametrize(
    ("new", "commit", "applied"),
    [
        (entries(3, terms=(2,)), 3, 3),
        (entries(3, terms=(2, 2)), 3, 3),
        (entries(3, terms=(2, 2)), 4, 4),
        (entries(3, terms=(2, 2)), 9, 4),
    ],
)
def test_exactly_what_is_committed_is_applied_in_order(new, commit, applied):
    """Covers REP-06, PAP-22 and GAP-14 of tests/scenarios.md. See Figure 3.1, AppendEntries 5."""
    node = node_with(1)

    node.ask(append(2, (2, 1), new, commit))

    assert (node.core.state.commit_index, node.core.state.applied_index) == (applied, applied)
    assert [log.index for log in node.fsm.logs()] == list(range(2, applied + 1))


@pytest.mark.parametrize(
    ("prev", "new", "commit"),
    [((2, 1), [], 2), ((2, 1), entries(3, terms=(1,)), 3), ((1, 1), [], 1)],
)
def test_only_what_the_request_has_shown_to_match_is_committed(prev, new, commit):
    """GAP-14, follower commit index: what follows may be of another leader."""
    node = node_with(1, 1, 1, 1)

    node.ask(append(2, prev, new, commit=99))

    assert node.core.state.commit_index == commit


def test_the_commit_index_never_goes_down():
    """GAP-14, ETC-50, follower commit index: empty requests tell it, heartbeats do not carry it."""
    node = node_with(1, 1, 1)
    node.ask(append(1, (4, 1), commit=4))

    asked = node.ask(append(1, (2, 1), commit=2))

    assert asked.response.success
    assert node.core.state.commit_index == 4


# ---- conflict truncation and snapshot installation keep committed entries ----


def committed_node():
    node = node_with(1, 1, 1)
    node.ask(append(1, (3, 1), commit=3))
    return node


@pytest.mark.parametrize(
    ("prev", "new"),
    [((2, 1), entries(3, terms=(2,))), ((3, 2), []), ((1, 1), entries(2, terms=(2, 2)))],
)
def test_a_leader_that_contradicts_what_is_committed_is_refused(prev, new):
    """Covers conflict truncation."""
    node = committed_node()

    asked = node.ask(append(2, prev, new))

    assert isinstance(asked.error, CommittedConflictError)
    assert "is committed" in str(asked.error)
    assert stored_terms(node) == [1, 1, 1, 1]
    assert node.core.state.leader == ("", "")


def test_a_leader_with_a_conflicting_history_is_neither_followed_nor_elected():
    """Covers conflict truncation after a restart, when less is known to be committed."""
    node = committed_node()
    node.ask(append(2, (9, 2), commit=9))  # it says that more is committed than anybody has
    node.ask(append(2, (3, 2), commit=9))
    node = node.restarted()

    assert "conflicts with entries committed" in str(node.ask(append(3)).error)
    assert "conflicts with entries committed" in str(node.ask(append(3, (9, 2))).error)
    assert not node.ask(vote(3, last=EntryID(2, 9))).response.granted
    assert node.ask(vote(3, "n3", EntryID(1, 4))).response.granted


def test_a_conflict_above_what_is_committed_truncates():
    """Covers conflict truncation."""
    node = committed_node()

    assert node.ask(append(2, (3, 1), entries(4, terms=(2,)))).response.success

    assert stored_terms(node) == [1, 1, 1, 2]


@pytest.mark.parametrize("prev", [(1, 1), (2, 1), (3, 1)])
def test_a_previous_entry_that_a_snapshot_covers_matches(prev):
    """GAP-04, GAP-05, snapshot installation: else that acknowledgement loops for ever."""
    node = compacted(committed_node(), 3)

    asked = node.ask(append(1, prev, entries(prev[0] + 1, terms=(1,) * (6 - prev[0]))))

    assert asked.response.success
    assert node.stored() == [(4, 1), (5, 1), (6, 1)]


def test_entries_that_a_snapshot_covers_are_skipped():
    """Covers snapshot installation."""
    node = compacted(committed_node(), 4)

    assert node.ask(append(1, (1, 1), entries(2, terms=(1, 1)))).response.success

    assert node.stored() == []
    assert node.core.raft_log.last() == EntryID(1, 4)


@pytest.mark.parametrize(
    ("prev", "new"), [((3, 2), []), ((2, 1), entries(3, terms=(2,)))], ids=["previous", "entry"]
)
def test_another_entry_at_the_snapshots_index_is_refused(prev, new):
    """GAP-05, snapshot installation: the entry at the snapshot's index must have its term.

    Otherwise the conflict truncation rule rejects the request.
    """
    node = compacted(committed_node(), 3)

    assert isinstance(node.ask(append(2, prev, new)).error, CommittedConflictError)


# ---- configurations ----


BIGGER = servers("n1", "n2", "n3", "n4")


def test_a_configuration_is_in_force_as_soon_as_it_is_stored():
    """Section 4.1; it is committed with its entry."""
    node = node_with(1)

    node.ask(append(1, (2, 1), [configuration_entry(3, 1, BIGGER)]))

    members = node.core.membership
    assert (members.latest, members.latest_index) == (BIGGER, 3)
    assert (members.committed_index, members.is_stable()) == (1, False)
    assert node.core.state.published().configuration == BIGGER
    node.ask(append(1, (3, 1), commit=3))
    assert members.is_stable()


def test_a_configuration_that_another_follows_is_never_truncated():
    """Section 4.1, conflict truncation: a second change implies that the first is committed."""
    node = node_with(1)
    node.ask(append(1, (2, 1), [configuration_entry(3, 1, BIGGER)]))

    asked = node.ask(append(2, (0, 0), entries(1, terms=(2,))))

    assert isinstance(asked.error, CommittedConflictError)

    assert stored_terms(node) == [1, 1, 1]


def test_a_truncated_configuration_is_rolled_back():
    """Section 4.1"""
    node = node_with(1)
    node.ask(append(1, (2, 1), [configuration_entry(3, 1, BIGGER)]))

    node.ask(append(2, (2, 1), entries(3, terms=(2,))))

    members = node.core.membership
    assert (members.latest, members.latest_index) == (node.configuration, 1)


def test_committed_configurations_that_our_disk_had_lost_come_back_as_committed():
    """Covers commit ahead of the disk: the next one may commit before the leader stores either."""
    node = node_with(1)
    newest = servers("n1", "n2")
    members = node.core.membership
    members.append(3, BIGGER)
    members.append(4, newest)
    members.commit(4)

    node.ask(append(1, (2, 1), [configuration_entry(3, 1, BIGGER)]))

    assert (members.latest, members.latest_index) == (newest, 4)
    assert (members.committed_index, members.is_stable()) == (4, True)


# ---- entries that cannot be taken ----


@pytest.mark.parametrize(
    ("log", "error"),
    [
        pytest.param(Log(4, 1, LogType.CONFIGURATION, b"\x91").sealed(), Exception, id="spoiled"),
        # Covers entry checksums.
        pytest.param(Log(4, 1).sealed()._replace(data=b"x"), RemoteError, id="changed on its way"),
        # GAP-17, protocol version: a sender without a known id is never treated as a member.
        *(
            pytest.param(Log(4, 1, kind).sealed(), UnsupportedProtocolError, id=kind.name)
            for kind in (LogType.ADD_PEER_DEPRECATED, LogType.REMOVE_PEER_DEPRECATED)
        ),
    ],
)
def test_an_entry_that_is_refused_leaves_nothing_of_its_request(log, error):
    node = node_with(1)

    asked = node.ask(append(1, (2, 1), [*entries(3, terms=(1,)), log], commit=4))

    assert isinstance(asked.error, error)
    assert (node.store.writes, node.core.state.commit_index) == ([], 0)


def test_an_entry_without_a_checksum_is_given_one():
    """Covers entry checksums: a leader of the original sends none."""
    node = node_with(1)
    (log,) = entries(3, terms=(1,))

    node.ask(append(1, (2, 1), [log._replace(checksum=0)]))

    assert node.store.get_log(3) == log


# ---- cluster id check ----


def test_a_node_without_a_cluster_takes_its_leaders_before_it_acknowledges():
    """Covers cluster id check."""
    node = node_with(1)

    node.ask(append(1, (2, 1), entries(3, terms=(1,))), cluster_id="c1")

    assert node.store.writes == ["set ClusterID", "store 3-3"]
    assert node.store.get(CLUSTER_ID_KEY) == b"c1"


@pytest.mark.parametrize(
    ("cluster_id", "error"), [("c2", ClusterMismatchError), (None, type(None))]
)
def test_a_leader_of_another_cluster_is_refused(cluster_id, error):
    """Covers cluster id check: one that does not say matches every cluster."""
    node = node_with(1)
    node.ask(append(1, (2, 1)), cluster_id="c1")

    asked = node.ask(append(1, (2, 1), entries(3, terms=(1,))), cluster_id=cluster_id)

    assert type(asked.error) is error
    assert stored_terms(node) == ([1, 1] if asked.error else [1, 1, 1])


# ---- heartbeat handling: the fast path ----


def beat(node, request):
    asked = Asked(request)
    receive_heartbeat(node.core, asked.rpc)
    return asked


def following(**more):
    node = node_with(1, **more)
    node.ask(append(1))
    node.runtime.advance(3.0)
    return node


def test_a_heartbeat_of_another_protocol_version_is_refused_as_all_requests_are():
    node = following()
    of_another = replace(append(1), header=replace(header("n2"), protocol_version=2))

    asked = beat(node, of_another)
    node.play(Follower)

    assert isinstance(asked.error, UnsupportedProtocolError)
    assert node.core.state.last_contact < node.runtime.now


def test_a_heartbeat_of_the_known_leader_is_answered_off_the_main_thread():
    """Covers heartbeat handling."""
    node = following()

    asked = beat(node, append(1))

    assert (asked.response.success, asked.response.last_log) == (True, 2)
    assert node.core.state.last_contact == node.runtime.now


@pytest.mark.parametrize(
    "request_",
    [
        append(2),
        append(0),
        append(1, leader="n3"),
        AppendEntriesRequest(RPCHeader("n2", "n3:1"), 1),
    ],
    ids=["newer term", "older term", "other leader", "other address"],
)
def test_a_heartbeat_that_would_change_something_goes_to_the_main_thread(request_):
    """Covers heartbeat handling."""
    node = following()

    asked = beat(node, request_)

    assert not asked.is_answered
    assert node.core.inbox.take(node.runtime.now + 1.0) is asked.rpc
    assert (node.core.state.term, node.core.state.leader) == (1, ("n2:1", "n2"))


def test_a_heartbeat_never_waits_for_the_disk():
    node = following()
    door = node.runtime.event()
    node.store.before_write = lambda _: door.wait()
    node.start(Follower)
    node.deliver(append(1, (2, 1), entries(3, terms=(1,))))

    assert beat(node, append(1)).response.success


def test_a_node_that_is_shut_down_answers_no_heartbeat():
    node = following()
    node.core.inbox.close()

    asked = beat(node, append(1))

    assert isinstance(asked.error, ShutdownNotAppliedError)
