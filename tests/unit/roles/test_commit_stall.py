"""Test commit stall detection: a leader steps down if it reaches its peers but cannot commit."""

import pytest

from raft.consensus.commit_stall import CommitStallDetector
from raft.consensus.follower import Follower
from raft.consensus.replication.commitment import Commitment
from raft.consensus.replication.replicator import TransferProgress
from raft.errors import LeadershipLostError, OutcomeUnknownError
from raft.testing.script import DEADLINE, ScriptedNode, servers
from raft.types import RaftState
from tests.unit.roles.fixtures import LeaderHarness

STALL = 1.0
FIVE = servers("n1", "n2", "n3", "n4", "n5")


def test_a_leader_that_cannot_commit_steps_down_and_says_why(caplog):
    """Heartbeats are answered, so the lease would never end."""
    harness = LeaderHarness(commit_stall_timeout=STALL)
    future = harness.node.apply(b"x")

    harness.runtime.advance(0.9 * STALL)
    assert harness.is_leading()
    harness.runtime.advance(0.3 * STALL)

    assert not harness.is_leading()
    assert isinstance(future.error(0), OutcomeUnknownError)
    assert "nothing was committed for 1.0 s though heartbeats are answered" in str(future.error(0))
    assert "does not get to n2, n3" in caplog.text


def test_a_leader_that_has_nothing_to_commit_does_not_step_down():
    harness = LeaderHarness(commit_stall_timeout=STALL, storing=["n2"])
    harness.storing.clear()

    harness.runtime.advance(5 * STALL)

    assert harness.is_leading()


def test_a_voter_that_has_the_entry_shows_no_progress():
    """More of the log at one voter commits nothing where another two get none of it."""
    harness = LeaderHarness(FIVE, commit_stall_timeout=STALL, storing=["n2"])

    for number in range(12):
        harness.node.apply(b"%d" % number)
        harness.runtime.advance(0.1 * STALL)

    assert not harness.is_leading()


def test_a_voter_that_came_back_empty_shows_no_progress():
    """It gets the log, and counts for nothing (disk-loss detection)."""
    harness = LeaderHarness(commit_stall_timeout=STALL, storing=["n2"])
    harness.incarnations["n2"] = "old"
    harness.node.apply(b"x")
    harness.runtime.advance(0.5 * STALL)
    harness.incarnations["n2"] = "new"

    for number in range(20):
        harness.node.apply(b"%d" % number)
        harness.runtime.advance(0.1 * STALL)

    assert not harness.is_leading()


def test_a_stalled_former_leader_delays_its_next_campaign():
    node = ScriptedNode()
    node.core.elections.no_campaign_until = node.runtime.now + 1.0

    node.play(Follower, DEADLINE, DEADLINE)
    assert node.core.state.role is RaftState.FOLLOWER
    node.runtime.advance(1.0)
    node.play(Follower, DEADLINE)

    assert node.core.state.role is RaftState.CANDIDATE


def test_others_have_longer_each_time_until_something_is_committed():
    pauses = []
    node = ScriptedNode(config={"commit_stall_timeout": STALL})
    for _ in range(5):
        Watch(node).advance(1.2 * STALL)
        pauses.append(round(node.core.elections.no_campaign_until - node.runtime.now, 1))
    node.core.apply_committed(1)
    Watch(node).advance(1.2 * STALL)

    assert pauses == [0.4, 0.8, 1.0, 1.0, 1.0]
    assert round(node.core.elections.no_campaign_until - node.runtime.now, 1) == 0.4


class Watch:
    """A watch over a leader of three that waits for `n2`, whose reach the test sets."""

    def __init__(self, node=None, start_index=1):
        self.node = node or ScriptedNode(config={"commit_stall_timeout": STALL})
        self.core = self.node.core
        voters = self.core.membership.latest
        self.commitment = Commitment(self.core.runtime, voters, start_index, lambda: None)
        self.way, self.arrived, self.match = object(), 0.0, 0
        self.watch = CommitStallDetector(self.core, self.commitment, self)
        self.is_snapshot = False
        self.loss = None

    def progress(self):
        return {"n2": TransferProgress(self.match, self.way, self.arrived, self.is_snapshot)}

    def advance(self, seconds, rate=0.0):
        """Let time pass, with looks, while so much arrives in a second."""
        for _ in range(round(seconds / 0.02)):
            self.core.runtime.now += 0.02
            self.arrived += rate * 0.02
            self.loss = self.loss or self.watch.on_tick(self.core.runtime.now)
            if self.loss is not None:
                break
        return self.loss


def test_a_voter_that_catches_up_with_a_new_leader_shows_progress():
    """Nothing is committed until it has the first entry of the term."""
    watch = Watch(start_index=500)

    for watch.match in range(10, 500, 100):
        watch.commitment.match("n2", watch.match)
        assert watch.advance(0.5 * STALL) is None

    assert "entry 500 does not get to n1, n2, n3" in str(watch.advance(STALL))


def test_a_leader_that_gave_up_is_counted():
    watch = Watch()
    counted = watch.core.metrics = Counted()

    watch.advance(1.1 * STALL)

    assert counted.names == ["raft.transition.commit_stall"]


class Counted:
    """Metrics that keep the names of what was counted."""

    def __init__(self):
        self.names = []

    def incr_counter(self, name, *_):
        self.names.append(name)


def test_partial_delivery_of_a_large_message_counts_as_progress():
    watch = Watch()

    assert watch.advance(5 * STALL, rate=1000.0) is None
    assert isinstance(watch.advance(1.1 * STALL), LeadershipLostError)


def test_resending_the_same_bytes_does_not_count_as_progress():
    """A message that fails at its end each time is no progress for ever."""
    watch = Watch()
    for _ in range(3):
        watch.way, watch.arrived = object(), 0.0
        watch.advance(0.6 * STALL, rate=1000.0)

    assert isinstance(watch.loss, LeadershipLostError)


def test_a_long_snapshot_transfer_is_progress_after_a_pipeline_has_carried_some_bytes():
    """The seconds of the transfer must not be compared with the bytes of the pipeline."""
    watch = Watch()
    watch.advance(0.5 * STALL, rate=1000.0)
    watch.way, watch.arrived, watch.is_snapshot = object(), 0.0, True

    assert watch.advance(5 * STALL, rate=1.0) is None


@pytest.mark.parametrize("match", [1, 5])
def test_more_of_the_log_at_a_voter_that_lacks_the_entry_is_progress(match):
    watch = Watch()
    watch.advance(0.9 * STALL)

    watch.match = match

    assert watch.advance(0.9 * STALL) is None


def test_time_in_which_the_process_did_not_run_does_not_count():
    watch = Watch()
    watch.advance(0.1 * STALL)
    watch.core.runtime.now += 100.0

    assert watch.advance(0.5 * STALL) is None


@pytest.mark.parametrize(("responsive", "steps_down"), [(set(), False), ({"n2"}, True)])
def test_a_user_restore_excuses_a_stall_only_while_no_majority_responds(responsive, steps_down):
    watch = Watch()
    watch.responsive_voters = lambda: responsive
    watch.watch = CommitStallDetector(watch.core, watch.commitment, watch, lambda: True)

    assert isinstance(watch.advance(1.1 * STALL), LeadershipLostError) == steps_down
