"""Test that a leader with no snapshot to send takes one or transfers leadership.

While a snapshot is being sent, the entries that follow it must be kept.
"""

from raft.consensus.inbox_messages import SnapshotNeeded
from raft.errors import SnapshotError
from raft.messages import AppendEntriesResponse, InstallSnapshotRequest, TimeoutNowRequest
from raft.testing.fsm import RecordedSnapshot
from raft.testing.script import header, servers
from tests.unit.roles.fixtures import TERM, THREE, LeaderHarness


class Wanting(LeaderHarness):
    """A leader whose snapshots are taken by the test."""

    def __init__(self, configuration=None, storing=("n2", "n3")):
        super().__init__(configuration or servers("n1", "n2", "n3"), storing, election_timeout=0.1)
        self.attempts = []
        self.core.snapshotter.take_now = self.attempts.append

    def want(self, term=TERM):
        self.core.inbox.post(SnapshotNeeded(term))
        self.runtime.run()

    def end(self, error=None):
        self.attempts[-1](error)
        self.runtime.run()

    def asked_to_campaign(self):
        return [c for c in self.transport.calls if isinstance(c.request, TimeoutNowRequest)]


def test_a_snapshot_is_taken_at_once_and_then_no_more_than_now_and_then():
    harness = Wanting()

    for _ in range(5):
        harness.want()
    assert len(harness.attempts) == 1
    harness.runtime.advance(1.1)
    harness.want()
    assert len(harness.attempts) == 2


def test_a_snapshot_request_from_an_earlier_term_is_ignored():
    harness = Wanting()

    harness.want(TERM - 1)

    assert harness.attempts == []


def test_a_snapshot_that_is_there_is_offered_at_once():
    harness = Wanting()
    before = len(harness.transport.calls)
    harness.want()

    harness.end()

    assert len(harness.transport.calls) > before
    assert harness.asked_to_campaign() == []


def test_a_leader_that_cannot_take_one_hands_over():
    harness = Wanting()
    harness.want()

    harness.end(SnapshotError("the directory cannot be written"))

    assert len(harness.asked_to_campaign()) == 1


def test_a_leader_alone_leads_on():
    harness = Wanting(servers("n1"), storing=())
    harness.want()

    harness.end(SnapshotError("the directory cannot be written"))

    assert harness.asked_to_campaign() == []
    assert harness.leader.transfers.rejection() is None


def test_entries_after_an_in_flight_snapshot_are_not_compacted():
    """Who is slower than the leader takes snapshots would need the next one each time."""
    harness = LeaderHarness(storing=["n2"], trailing_logs=0)
    has_nothing = AppendEntriesResponse(header("n3"), TERM)

    def respond(call):
        if isinstance(call.request, InstallSnapshotRequest):
            return None  # it takes its time
        return harness._respond(call) or has_nothing

    harness.transport.respond = respond

    for last in (5, 8):
        while harness.core.raft_log.last_index() < last:
            harness.node.apply(b"x")
        sink = harness.node.snapshots.create(1, last, TERM, THREE, 1)
        RecordedSnapshot([]).persist(sink)
        sink.close()
        harness.core.on_snapshot_taken(harness.node.snapshots.list()[0])
        harness.runtime.advance(0.5)

    (sending,) = harness.transport.open_calls(InstallSnapshotRequest)
    assert (sending.request.last_log_index, harness.node.store.first_index()) == (5, 6)
