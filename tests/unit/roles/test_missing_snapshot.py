"""Test that a leader with no snapshot to send takes one or transfers leadership.

While a snapshot is being sent, the entries that follow it must be kept.
"""

from raft.engine.inbox_messages import SnapshotNeeded
from raft.errors import SnapshotError
from raft.messages import AppendEntriesResponse, InstallSnapshotRequest, TimeoutNowRequest
from raft.testing.fsm import RecordedSnapshot
from raft.testing.script import header, servers
from tests.unit.roles.fixtures import TERM, THREE, Bench


class Wanting(Bench):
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
    bench = Wanting()

    for _ in range(5):
        bench.want()
    assert len(bench.attempts) == 1
    bench.runtime.advance(1.1)
    bench.want()
    assert len(bench.attempts) == 2


def test_what_another_leadership_wanted_does_not_count():
    bench = Wanting()

    bench.want(TERM - 1)

    assert bench.attempts == []


def test_a_snapshot_that_is_there_is_offered_at_once():
    bench = Wanting()
    before = len(bench.transport.calls)
    bench.want()

    bench.end()

    assert len(bench.transport.calls) > before
    assert bench.asked_to_campaign() == []


def test_a_leader_that_cannot_take_one_hands_over():
    bench = Wanting()
    bench.want()

    bench.end(SnapshotError("the directory cannot be written"))

    assert len(bench.asked_to_campaign()) == 1


def test_a_leader_alone_leads_on():
    bench = Wanting(servers("n1"), storing=())
    bench.want()

    bench.end(SnapshotError("the directory cannot be written"))

    assert bench.asked_to_campaign() == []
    assert bench.leader.transfers.rejection() is None


def test_what_follows_a_snapshot_on_its_way_is_kept():
    """Who is slower than the leader takes snapshots would need the next one each time."""
    bench = Bench(storing=["n2"], trailing_logs=0)
    has_nothing = AppendEntriesResponse(header("n3"), TERM)

    def respond(call):
        if isinstance(call.request, InstallSnapshotRequest):
            return None  # it takes its time
        return bench._respond(call) or has_nothing

    bench.transport.respond = respond

    for last in (5, 8):
        while bench.core.raft_log.last_index() < last:
            bench.node.apply(b"x")
        sink = bench.node.snapshots.create(1, last, TERM, THREE, 1)
        RecordedSnapshot([]).persist(sink)
        sink.close()
        bench.core.on_snapshot_taken(bench.node.snapshots.list()[0])
        bench.runtime.advance(0.5)

    (sending,) = bench.transport.open_calls(InstallSnapshotRequest)
    assert (sending.request.last_log_index, bench.node.store.first_index()) == (5, 6)
