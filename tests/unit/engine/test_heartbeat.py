"""Test the leader's heartbeat thread for one peer, with scripted responses."""

from itertools import pairwise

import pytest

from raft.consensus.inbox_messages import HeartbeatAcknowledged, NewerTermSeen, PeerIncarnationSeen
from raft.consensus.replication.heartbeat import HeartbeatSender, ReplicationContext
from raft.consensus.replication.snapshot_slots import SnapshotSlots
from raft.consensus.validation import MAX_TERM_JUMP
from raft.errors import PeerUnreachableError
from raft.messages import AppendEntriesResponse, RPCHeader
from raft.observer import FailedHeartbeatObservation, ResumedHeartbeatObservation
from raft.testing.script import ScriptedNode, header
from raft.types import Server

TERM = 3
TIMEOUT = 1.0


class HeartbeatHarness:
    def __init__(self, chance=0.0):
        self.node = ScriptedNode(
            config={
                "heartbeat_timeout": TIMEOUT,
                "election_timeout": TIMEOUT,
                "leader_lease_timeout": TIMEOUT,
            }
        )
        core = self.node.core
        self.runtime, self.transport = core.runtime, core.transport
        self.runtime.chance = chance
        self.posted, self.observed, self.resumed = [], [], []
        self.sequence, self.overdue = 0, 0.0
        links = ReplicationContext(
            runtime=core.runtime,
            config=core.config,
            threads=core.threads,
            logger=core.logger,
            log=core.raft_log,
            snapshots=core.snapshots,
            transport=core.transport,
            header=header("n1"),
            term=TERM,
            commitment=None,
            commit_index=lambda: 7,
            verify_sequence=lambda: self.sequence,
            post=self.posted.append,
            post_urgent=self.posted.append,
            emit=self.observed.append,
            incarnation_records=lambda _: (),
            term_ranges=tuple,
            lease_check_overdue=lambda: self.overdue,
            metrics=None,
            snapshot_slots=SnapshotSlots(core.runtime),
            silences=core.silences,
        )
        self.stopped = core.runtime.event()
        self.heart = HeartbeatSender(
            links,
            Server("n2", "n2:1"),
            self.stopped,
            lambda: self.resumed.append(self.runtime.now),
            lambda: None,
        )
        core.threads.spawn("beat", self.heart.run)
        self.runtime.run()

    @property
    def beat(self):
        """The heartbeat that waits for an answer."""
        (call,) = self.transport.open_calls()
        return call

    def answer(self, success=True, term=TERM):
        self.beat.answer(AppendEntriesResponse(header("n2"), term, 0, success))
        self.runtime.run()

    def fail(self):
        self.beat.answer(PeerUnreachableError("cut off"))
        self.runtime.run()

    def next_beat(self):
        while not self.transport.open_calls():
            self.runtime.advance(0.001)


@pytest.fixture
def harness():
    return HeartbeatHarness()


def test_a_heartbeat_is_empty(harness):
    """PAP-06, ETC-53: it depends on nothing that could have to be waited for."""
    harness.runtime.advance(0.1)

    assert harness.beat.request.is_heartbeat()
    assert harness.beat.request.term == TERM


@pytest.mark.parametrize(("chance", "period"), [(0.0, 0.1), (0.5, 0.15)])
def test_heartbeats_go_out_ten_times_a_timeout_up_to_twice_as_slowly(chance, period):
    harness = HeartbeatHarness(chance)
    harness.transport.respond = lambda _: AppendEntriesResponse(header("n2"), TERM, 0, True)

    harness.runtime.advance(period * 10.5)

    assert len(harness.transport.calls) == 10


def test_a_short_lease_makes_heartbeats_faster(harness):
    """Only the timeouts can be raised while a node runs: that must not cost it the lease."""
    harness.transport.respond = lambda _: AppendEntriesResponse(header("n2"), TERM, 0, True)
    harness.node.core.config.leader_lease_timeout = TIMEOUT / 10
    harness.runtime.advance(0.101)
    before = len(harness.transport.calls)

    harness.runtime.advance(TIMEOUT / 10)

    assert len(harness.transport.calls) - before == 5


@pytest.mark.parametrize("way", [0.05, 0.35])
def test_the_time_of_the_way_is_not_added_to_the_pause(way):
    """Else no lease of half a second outlives round trips of 350 ms."""
    harness = HeartbeatHarness(chance=0.99)
    harness.next_beat()
    for _ in range(3):
        began = harness.runtime.now
        harness.runtime.advance(way)
        harness.answer()
        harness.next_beat()

        assert harness.runtime.now - began <= max(way, 0.2) + 0.002


def test_a_leader_that_decides_nothing_any_more_falls_silent(harness):
    """Else the others would stay loyal to a leader that hangs, and nothing would be committed."""
    harness.transport.respond = lambda _: AppendEntriesResponse(header("n2"), TERM, 0, True)
    harness.overdue = 10.5 * TIMEOUT
    harness.runtime.advance(TIMEOUT)
    assert harness.transport.calls == []

    harness.overdue = 0.0  # it was only slow
    harness.runtime.advance(TIMEOUT)
    assert harness.transport.calls


def test_contact_is_when_the_answer_came(harness):
    """The way is no silence: no lease could be shorter than it."""
    harness.runtime.advance(0.1)
    harness.runtime.advance(0.5)
    came_at = harness.runtime.now

    harness.answer()
    harness.runtime.advance(0.01)

    assert harness.heart.last_contact == came_at


def test_an_invalid_response_is_a_failure_and_does_not_stop_replication(harness):
    harness.runtime.advance(0.1)

    harness.answer(success=False, term=TERM + MAX_TERM_JUMP + 1)
    harness.runtime.advance(1.0)

    assert harness.beat
    assert harness.posted == []
    assert [type(event) for event in harness.observed] == [FailedHeartbeatObservation]


# ---- leadership verification ----


def test_a_round_that_began_before_the_request_confirms_nothing(harness):
    """Covers leadership verification."""
    harness.runtime.advance(0.1)
    assert harness.beat

    harness.sequence = 1
    harness.answer()

    assert harness.posted == []


def test_a_round_asked_for_while_one_is_under_way_follows_it(harness):
    """Covers leadership verification."""
    harness.runtime.advance(0.1)
    harness.sequence = 1
    harness.heart.request_heartbeat()

    harness.answer()
    assert harness.posted == []
    harness.answer()

    assert harness.posted == [HeartbeatAcknowledged(TERM, "n2", 1)]


def test_the_same_request_is_confirmed_once(harness):
    """Covers leadership verification: by the first round that begins after it."""
    harness.sequence = 1
    for _ in range(3):
        harness.next_beat()
        harness.answer()

    assert harness.posted == [HeartbeatAcknowledged(TERM, "n2", 1)]


def test_a_refused_beat_confirms_nothing(harness):
    harness.sequence = 1
    harness.next_beat()

    harness.answer(success=False)

    assert harness.posted == []


def test_a_newer_term_ends_the_beats(harness):
    harness.next_beat()

    harness.answer(success=False, term=TERM + 1)
    harness.runtime.advance(5.0)

    assert harness.posted == [NewerTermSeen(TERM, TERM + 1, "n2")]
    assert len(harness.transport.calls) == 1


# ---- failures ----


def test_failed_beats_are_tried_again_as_often_as_others_at_least(harness):
    """H17: a peer that is back must hear us soon, before it campaigns."""
    times = []
    for _ in range(10):
        harness.next_beat()
        times.append(harness.runtime.now)
        harness.fail()

    waits = [later - earlier for earlier, later in pairwise(times)]
    assert waits == pytest.approx([0.01, 0.02, 0.04, 0.08, 0.1, 0.1, 0.1, 0.1, 0.1], abs=0.002)


def test_the_first_answer_after_failures_is_told_to_the_replicator(harness):
    """Covers peer reconnection."""
    for _ in range(2):
        harness.next_beat()
        harness.fail()
    assert harness.resumed == []

    harness.next_beat()
    harness.answer()
    harness.next_beat()
    harness.answer()

    assert len(harness.resumed) == 1
    assert [type(o) for o in harness.observed] == [
        FailedHeartbeatObservation,
        FailedHeartbeatObservation,
        ResumedHeartbeatObservation,
    ]


def test_a_peer_whose_entries_were_answered_meanwhile_does_not_start_over(harness):
    """What is on its way would be sent again, over a link that is perhaps slow."""
    harness.next_beat()
    harness.fail()
    harness.runtime.advance(0.001)
    harness.heart.record_contact(header("n2"), harness.runtime.now)

    harness.next_beat()
    harness.answer()

    assert harness.resumed == []
    assert isinstance(harness.observed[-1], ResumedHeartbeatObservation)


def test_only_another_answer_hurries_the_beats_of_a_peer_that_fails(harness):
    for _ in range(8):
        harness.next_beat()
        harness.fail()
    count = len(harness.transport.calls)

    harness.heart.request_heartbeat()
    harness.runtime.run()
    assert len(harness.transport.calls) == count
    harness.heart.end_backoff()
    harness.runtime.run()

    assert harness.beat


def test_a_beat_without_an_answer_fails_in_a_heartbeat_timeout(harness):
    harness.next_beat()

    harness.runtime.advance(TIMEOUT)

    assert [type(o) for o in harness.observed] == [FailedHeartbeatObservation]


def test_a_peer_that_moved_is_beaten_at_its_new_address(harness):
    harness.heart.update_address(Server("n2", "elsewhere:1"))

    harness.next_beat()

    assert harness.beat.address == "elsewhere:1"


def test_stopping_ends_the_beats(harness):
    harness.stopped.set()
    harness.heart.wake()
    harness.runtime.advance(5.0)

    assert harness.transport.calls == []


def test_the_shortest_round_trip_of_late_tells_how_far_the_peer_is():
    """One answer that was slow says nothing; a way that has become longer shows after a while."""
    harness = HeartbeatHarness()
    seen = []
    for way in (0.2, 0.1, 0.3, *[0.2] * 7):
        harness.next_beat()
        harness.runtime.advance(way)
        harness.beat.answer(AppendEntriesResponse(header("n2"), TERM, success=True))
        harness.runtime.run()
        seen.append(harness.heart.round_trip)

    assert seen[:3] == pytest.approx([0.2, 0.1, 0.11], abs=0.002)
    assert seen[-1] == pytest.approx(0.2)


def test_a_late_answer_does_not_say_which_directory_gets_a_vote():
    """Found by the simulation: the server was emptied after its demotion, and never counted."""
    harness = HeartbeatHarness()
    old, new = (RPCHeader("n2", "n2:1", incarnation=each) for each in ("old", "new"))
    asked_at = harness.runtime.now
    harness.heart.record_contact(old, asked_at)
    harness.posted.clear()
    harness.runtime.advance(0.01)

    harness.heart.reset_incarnation()
    harness.heart.record_contact(old, asked_at)
    harness.heart.record_contact(new, harness.runtime.now)

    assert harness.posted == [PeerIncarnationSeen(TERM, "n2", "new")]
