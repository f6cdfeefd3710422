"""Test a node's Raft state, including the atomic vote record."""

import pytest

from raft import Config, Raft
from raft.codec import encode_hard_state
from raft.consensus.disk_loss.incarnations import (
    COMMIT_FLOOR_KEY,
    FIRST_TERM_KEY,
    INCARNATION_KEY,
    INCARNATION_RECORDS_KEY,
)
from raft.consensus.state import (
    CLUSTER_ID_KEY,
    HARD_STATE_KEY,
    LEGACY_TERM_KEY,
    LEGACY_VOTE_TERM_KEY,
    UNKNOWN_CANDIDATE,
    HardState,
    NodeState,
)
from raft.consensus.storage.corruption import (
    CORRUPTION_KEY,
    LATEST_CONFIGURATION_KEY,
    LOG_REPLACED_KEY,
)
from raft.errors import RaftInternalError, StoreError
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedStore, servers
from raft.transport import InmemTransport
from raft.types import EntryID, RaftState


@pytest.fixture
def state(runtime):
    return NodeState(runtime)


# ---- the vote record ----


def test_term_and_vote_are_one_record(runtime):
    """Covers atomic vote record."""
    store = ScriptedStore(runtime)

    HardState(7, "n2", "n2:1").save(store)

    assert store.writes == ["set HardState"]
    assert store.get(HARD_STATE_KEY) == encode_hard_state(7, "n2", "n2:1")
    assert HardState.load(store) == HardState(7, "n2", "n2:1")


@pytest.mark.parametrize(
    "key",
    [
        *(
            HARD_STATE_KEY,
            CLUSTER_ID_KEY,
            INCARNATION_KEY,
            INCARNATION_RECORDS_KEY,
            COMMIT_FLOOR_KEY,
            FIRST_TERM_KEY,
        ),
        *(CORRUPTION_KEY, LOG_REPLACED_KEY, LATEST_CONFIGURATION_KEY),
    ],
)
def test_a_node_does_not_start_over_values_that_are_not_its_own(key):
    store = InmemStore()
    store.set(key, b"\xff")

    with pytest.raises(StoreError, match=f"under {key.decode()}, which this library"):
        Raft(
            Config(local_id="n1"),
            RecordingFSM(),
            store,
            store,
            InmemSnapshotStore(),
            InmemTransport("n1:1"),
        )


def legacy(term=None, vote_term=None, vote=None):
    store = InmemStore()
    if term is not None:
        store.set_uint64(LEGACY_TERM_KEY, term)
    if vote_term is not None:
        store.set_uint64(LEGACY_VOTE_TERM_KEY, vote_term)
    if vote is not None:
        store.set(b"LastVoteCand", vote)
    return store


@pytest.mark.parametrize(
    ("store", "found"),
    [
        pytest.param(legacy(7, 7, b"n2:1"), HardState(7, UNKNOWN_CANDIDATE), id="current term"),
        pytest.param(legacy(7), HardState(7), id="no vote"),
        pytest.param(legacy(7, 6, b"n2:1"), HardState(7), id="of an older term"),
        pytest.param(legacy(7, 0), HardState(7), id="of term 0"),
        pytest.param(legacy(vote_term=7, vote=b"n2:1"), HardState(0), id="without a term"),
    ],
)
def test_a_legacy_vote_counts_in_its_term_and_is_for_nobody_we_know(store, found):
    assert HardState.load(store) == found


def test_our_own_record_comes_before_the_legacy_keys():
    store = legacy(7, 7, b"n2:1")

    HardState(9, "n3", "n3:1").save(store)

    assert HardState.load(store) == HardState(9, "n3", "n3:1")


# ---- published numbers ----


@pytest.mark.parametrize("name", ["term", "commit_index"])
def test_the_term_and_the_commit_index_never_fall(state, name):
    change = getattr(state, f"set_{name}")
    change(5)
    change(5)

    with pytest.raises(RaftInternalError):
        change(4)

    assert getattr(state, name) == 5


def test_the_newest_snapshot_never_goes_back(state):
    state.set_last_snapshot(EntryID(2, 9))

    state.set_last_snapshot(EntryID(3, 8))

    assert state.published().last_snapshot == EntryID(2, 9)


def test_everything_published_is_one_copy(state):
    state.set_term(3)
    state.set_commit_index(7)
    state.set_applied(6)
    state.set_last_log(EntryID(3, 8))
    state.set_leader("n2", "n2:1")
    state.set_configuration(servers("n1"), 1)
    state.last_contact = 5.0

    before = state.published()
    state.set_term(4)

    assert (before.role, before.term, before.last_contact) == (RaftState.FOLLOWER, 3, 5.0)
    assert (before.commit_index, before.applied_index, before.last_log) == (7, 6, EntryID(3, 8))
    assert (before.leader_id, before.leader_address) == ("n2", "n2:1")
    assert (before.configuration, before.configuration_index) == (servers("n1"), 1)


@pytest.mark.parametrize("role", list(RaftState))
def test_a_transition_forgets_the_leader(state, role):
    state.set_leader("n2", "n2:1")

    changed = state.set_role(role)

    assert state.leader == ("", "")
    assert changed is (role is not RaftState.FOLLOWER)


def test_setting_the_same_leader_again_is_no_news(state):
    assert state.set_leader("n2", "n2:1") is True
    assert state.set_leader("n2", "n2:1") is False
    assert state.set_leader("n2", "elsewhere:1") is True


# ---- the heartbeat's fast path ----


def following(state):
    state.set_term(3)
    state.set_leader("n2", "n2:1")


@pytest.mark.parametrize("role", [RaftState.CANDIDATE, RaftState.LEADER, RaftState.SHUTDOWN])
def test_a_heartbeat_to_no_follower_is_not(state, role):
    """Covers heartbeat handling."""
    following(state)
    state.set_role(role)
    state.set_leader("n2", "n2:1")

    assert state.try_record_heartbeat(3, "n2", "n2:1", 7.5) is False

    assert (state.role, state.last_contact) == (role, None)


# ---- waiting for a leader ----


def test_a_known_leader_is_returned_at_once(state):
    state.set_leader("n2", "n2:1")

    assert state.wait_for_leader(0.0) == ("n2:1", "n2")


@pytest.mark.parametrize("has_ended", [False, True])
def test_waiting_for_a_leader_ends_when_there_is_one_or_with_the_node(runtime, state, has_ended):
    found = []
    runtime.spawn("caller", lambda: found.append(state.wait_for_leader(None)))
    runtime.run()

    if has_ended:
        state.set_role(RaftState.SHUTDOWN)
    else:
        state.set_leader("n2", "n2:1")
    runtime.run()

    assert found == [None if has_ended else ("n2:1", "n2")]


def test_waiting_for_a_leader_ends_in_time(runtime, state):
    began = runtime.now

    assert state.wait_for_leader(2.5) is None

    assert runtime.now - began == 2.5
