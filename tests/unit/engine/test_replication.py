"""Test the leader's log replication to one peer, with scripted responses."""

from collections import deque

import pytest

from raft.consensus.inbox_messages import LogCorrupted, NewerTermSeen, SnapshotNeeded
from raft.consensus.replication.heartbeat import ReplicationContext
from raft.consensus.replication.pipeline import InflightRequest, InflightWindow
from raft.consensus.replication.replicator import PeerReplicator
from raft.consensus.replication.snapshot_slots import SnapshotSlots
from raft.consensus.validation import MAX_TERM_JUMP
from raft.errors import ConnectionLostError, PeerUnreachableError, RemoteError, RPCTimeoutError
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    IncarnationRecord,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
)
from raft.metrics import Metrics
from raft.testing.fsm import RecordedSnapshot
from raft.testing.script import ScriptedNode, ScriptedPipeline, entries, header, servers
from raft.types import EntryID, Server

TERM = 3
IMPOSSIBLE = TERM + MAX_TERM_JUMP + 1
PEER = Server("n2", "n2:1")


class ReplicatorHarness:
    """A replicator of a leader of term 3, with a log of these terms; heartbeats are answered."""

    def __init__(
        self, *terms, next_index=None, peer_beats=True, start=True, has_pipelines=True, **config
    ):
        config = {"commit_timeout": 0.05} | config
        self.node = ScriptedNode(
            configuration=servers(), log=entries(1, terms=terms), config=config
        )
        core = self.node.core
        self.runtime, self.transport, self.log = core.runtime, core.transport, core.raft_log
        self.matches, self.posted, self.counted = [], [], []
        self.commit_index = 1  # so that no request of the replicator looks like a heartbeat
        self.peer_beats, self.records = peer_beats, ()
        self.transport.respond = self._beat
        self.transport.has_pipelines = has_pipelines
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
            commitment=self,
            commit_index=lambda: self.commit_index,
            verify_sequence=lambda: 0,
            post=self.posted.append,
            post_urgent=self.posted.append,
            emit=lambda _: None,
            incarnation_records=lambda _: self.records,
            term_ranges=tuple,
            lease_check_overdue=float,
            metrics=Metrics(self, core.runtime),
            snapshot_slots=SnapshotSlots(core.runtime),
            silences=core.silences,
        )
        self.peer = PeerReplicator(links, PEER, next_index or self.log.last_index() + 1)
        if start:
            self.start()

    def start(self):
        self.peer.start()
        self.runtime.run()

    def match(self, server_id, index, source, incarnation=""):
        assert (server_id, source) == (PEER.id, self.peer)
        self.matches.append(index)

    def retire(self, source):
        self.retired, source.is_retired = source, True

    def incr_counter(self, name, value, labels):
        self.counted.append(name)

    def add_sample(self, name, value, labels):
        """Times are not looked at."""

    def _beat(self, call):
        if isinstance(call.request, AppendEntriesRequest) and call.request.is_heartbeat():
            if self.peer_beats:
                return yes()
            return PeerUnreachableError("cut off")
        return None

    @property
    def probe(self):
        """The plain request that waits for an answer."""
        (call,) = self.transport.open_calls(AppendEntriesRequest)
        return call

    def until_asked(self, step=0.005):
        """Let time pass until a plain request waits for an answer; return how much did."""
        began = self.runtime.now
        while not self.transport.open_calls(AppendEntriesRequest):
            self.runtime.advance(step)
        return self.runtime.now - began

    @property
    def snapshot(self):
        (call,) = self.transport.open_calls(InstallSnapshotRequest)
        return call

    @property
    def pipeline(self):
        return self.transport.pipelines[-1]

    def answer(self, call, result):
        call.answer(result)
        self.runtime.run()

    def answer_pipeline(self, *results):
        for result in results:
            self.pipeline.answer(result)
        self.runtime.run()

    def append(self, *terms):
        self.log.append(entries(self.log.last_index() + 1, terms=terms))
        self.peer.trigger_send()
        self.runtime.run()

    def into_pipeline(self):
        self.answer(self.probe, yes())
        return self


def yes(last_log=0, term=TERM):
    return AppendEntriesResponse(header("n2"), term, last_log, success=True)


def no(last_log=0, term=TERM):
    return AppendEntriesResponse(header("n2"), term, last_log, no_retry_backoff=True)


def sent(request):
    """(index and term before, terms sent)"""
    return (
        (request.prev_log_index, request.prev_log_term),
        [log.term for log in request.entries],
    )


# ---- finding where the logs agree (5.3) ----


def test_the_first_request_is_empty_and_shows_whether_the_peer_has_everything_before():
    harness = ReplicatorHarness(1, 2, 2)
    assert sent(harness.probe.request) == ((3, 2), [])
    assert (harness.probe.server_id, harness.probe.address) == ("n2", "n2:1")

    harness.answer(harness.probe, yes())

    assert harness.matches == [3]
    assert (harness.peer.status().match_index, harness.peer.status().next_index) == (3, 4)


def test_refusals_of_a_long_log_go_back_in_growing_steps():
    """Section 5.3: at most one round for each doubling."""
    harness = ReplicatorHarness(*[1] * 40)
    asked = []

    while not harness.matches:
        index = harness.probe.request.prev_log_index
        asked.append(index)
        harness.answer(harness.probe, no(last_log=50) if index else yes())

    assert asked == [40, 39, 37, 33, 25, 9, 0]


def test_backing_up_ends_at_the_start_of_the_log():
    harness = ReplicatorHarness(1, 1)

    harness.answer(harness.probe, no())
    assert sent(harness.probe.request) == ((0, 0), [])
    harness.into_pipeline()

    assert sent(harness.pipeline.requests[0]) == ((0, 0), [1, 1])


def test_a_refusal_goes_back_to_the_end_of_a_short_log_and_what_is_missing_is_sent():
    """Section 5.3"""
    harness = ReplicatorHarness(1, 1, 1, 1, 2, 3)

    harness.answer(harness.probe, no(last_log=2))
    assert (sent(harness.probe.request), harness.matches) == (((2, 1), []), [])
    harness.into_pipeline()
    harness.answer_pipeline(yes())

    assert sent(harness.pipeline.requests[0]) == ((2, 1), [1, 1, 2, 3])
    assert harness.matches == [2, 6]


@pytest.mark.parametrize(
    ("leader", "follower", "compacted"),
    [
        ((1, 1, 1, 1), (1, 1, 1, 1), 0),
        ((1, 1, 1), (), 0),
        ((1, 1, 2, 2, 3, 3), (1, 1, 2, 2), 0),
        ((1, 1, 3, 3), (1, 1, 2, 2, 2, 2), 0),
        ((1, 3, 3, 3, 3), (1, 2, 2, 2, 2), 0),
        ((1, 2, 2, 2, 3), (1, 1, 1, 1, 1, 1), 0),
        ((3, 3), (1, 2), 0),
        ((*[1] * 20, 3), (1, *[2] * 25), 0),
        ((1, 1, 1, 2, 3), (1, 1, 1), 3),
        ((1, 1, 1, 2, 3), (1, 1, 1, 2, 2), 3),
    ],
)
def test_a_follower_log_converges_to_the_leader_log(leader, follower, compacted):
    """ETC-55: a real follower answers; at most one round for each doubling, and one that sends."""
    node = ScriptedNode(configuration=servers(), log=entries(1, terms=follower))
    if compacted:
        node.core.apply_committed(compacted)
        node.runtime.run()
        node.core.raft_log.set_snapshot_boundary(EntryID(1, compacted))
        while node.core.raft_log.compact_step(compacted):
            pass
    harness = ReplicatorHarness(*leader, has_pipelines=False)
    rounds = 0

    while len(leader) not in harness.matches:
        rounds += 1
        assert rounds <= len(leader).bit_length() + 3
        harness.answer(harness.probe, node.ask(harness.probe.request).response)

    assert node.stored() == list(enumerate(leader, 1))[compacted:]


def test_only_a_refusal_of_this_connection_moves_the_next_index_back():
    """ETC-52: an answer to what was sent before a failure is never read."""
    harness = ReplicatorHarness(1, 1, 3)
    harness.answer(harness.probe, no(last_log=1))
    assert harness.peer.status().next_index == 2, "refused"

    harness.into_pipeline()
    harness.answer_pipeline(yes())
    assert (harness.matches, harness.peer.status().next_index) == ([1, 3], 4), "accepted"
    harness.runtime.advance(0.2)
    harness.answer_pipeline(yes())
    assert (set(harness.matches), harness.peer.status().next_index) == ({1, 3}, 4), (
        "nothing accepted"
    )
    old = harness.pipeline
    harness.answer_pipeline(ConnectionLostError("gone"))
    old.answer(no(last_log=1))
    harness.until_asked()

    assert harness.peer.status().next_index == 4, "stale"
    assert sent(harness.probe.request) == ((3, 3), [])


# ---- sending ----


def test_a_peer_that_is_behind_is_asked_until_it_answers_without_any_new_command():
    """Covers ETC-51 of tests/scenarios.md."""
    harness = ReplicatorHarness(1, 3, next_index=2)

    for _ in range(4):
        harness.answer(harness.probe, RPCTimeoutError("late"))
        harness.until_asked()
        assert sent(harness.probe.request) == ((1, 1), [])
    harness.into_pipeline()
    harness.answer_pipeline(yes())
    harness.runtime.advance(1.0)

    assert harness.matches == [1, 2]
    assert [r.entries for r in harness.pipeline.requests if r.entries] == [
        harness.pipeline.requests[0].entries
    ]


def test_a_new_entry_goes_out_at_once_and_is_not_sent_twice():
    harness = ReplicatorHarness(1).into_pipeline()
    harness.answer_pipeline(yes())

    harness.append(3)
    harness.append(3)

    assert [sent(r) for r in harness.pipeline.requests[-2:]] == [((1, 1), [3]), ((2, 3), [3])]


@pytest.mark.parametrize(
    ("config", "window"),
    [
        ({}, 2),
        ({"max_inflight_appends": 1}, 1),
        ({"max_inflight_appends": 2}, 2),
        ({"max_inflight_appends": 10}, 10),
    ],
)
def test_requests_in_flight_are_limited_by_the_window(config, window):
    """TRA-19, TRA-20, TRA-21, TRA-22.

    Whoever sends counts, not the transport. The default is 2, 0 is refused (`test_config`), and a
    window of 1 is a pipeline, too.
    """
    harness = ReplicatorHarness(1, **config).into_pipeline()
    harness.answer_pipeline(yes())
    count = len(harness.pipeline.requests)

    for _ in range(window + 3):
        harness.append(3)
    assert len(harness.pipeline.requests) == count + window
    harness.answer_pipeline(yes())

    assert len(harness.pipeline.requests) == count + window + 1
    assert sent(harness.pipeline.requests[-1]) == ((window + 1, 3), [3, 3, 3])


@pytest.mark.parametrize(("most", "round_trip", "window"), [(2, 0.1, 20), (2, 0.004, 2), (1, 1, 1)])
def test_a_peer_that_is_far_away_gets_more_requests_at_a_time(most, round_trip, window):
    """Else each command waits for the answer to one of those before: half a round trip, or more."""
    harness = ReplicatorHarness(1, max_inflight_appends=most).into_pipeline()
    harness.peer.heartbeats.round_trip = round_trip

    harness.answer_pipeline(yes())
    for _ in range(window + 3):
        harness.append(3)

    assert len(harness.pipeline.requests) == 1 + window


@pytest.mark.parametrize("config", [{"max_append_entries": 2}, {"max_append_bytes": 140}])
def test_a_long_log_is_cut_into_requests_of_the_configured_size(config):
    harness = ReplicatorHarness(*[1] * 5, next_index=1, max_inflight_appends=9, **config)

    harness.into_pipeline()

    assert [sent(r) for r in harness.pipeline.requests][:3] == [
        ((0, 0), [1, 1]),
        ((2, 1), [1, 1]),
        ((4, 1), [1]),
    ]


def test_a_peer_that_is_up_to_date_gets_only_occasional_requests():
    """Twenty messages a second to each of many idle peers cost more than a busy one.

    But one that has restarted meanwhile, unnoticed, knows nothing of it any more.
    """
    harness = ReplicatorHarness(1, heartbeat_timeout=1.0).into_pipeline()
    harness.answer_pipeline(yes())
    harness.runtime.advance(0.99)
    assert len(harness.pipeline.requests) == 1
    harness.runtime.advance(0.02)
    assert [request.leader_commit for request in harness.pipeline.requests] == [1, 1]
    harness.answer_pipeline(yes())

    harness.append(3)
    harness.answer_pipeline(yes())
    harness.commit_index = 2
    harness.runtime.advance(0.06)
    harness.answer_pipeline(yes())
    harness.runtime.advance(0.5)

    told = [request.leader_commit for request in harness.pipeline.requests]
    assert told == [1, 1, 1, 2], "the commit of the new entry soon, and once"
    assert sent(harness.pipeline.requests[-1]) == ((2, 3), [])


def test_a_transport_without_pipelines_is_used_call_by_call():
    harness = ReplicatorHarness(1, 1, next_index=1, has_pipelines=False)

    harness.answer(harness.probe, yes())
    assert sent(harness.probe.request) == ((0, 0), [1, 1])
    harness.answer(harness.probe, yes())

    assert harness.matches == [0, 2]


# ---- sent entries are immutable ----


@pytest.mark.parametrize("terms", [(TERM + 1,), (TERM, TERM + 1)])
def test_an_entry_of_a_later_term_is_never_sent(terms):
    """Checks that sent entries are immutable: the log belongs to another leader by now."""
    harness = ReplicatorHarness(1).into_pipeline()
    count = len(harness.pipeline.requests)

    harness.append(*terms)

    assert len(harness.pipeline.requests) == count
    harness.runtime.advance(5.0)
    assert len(harness.pipeline.requests) == count, "and nothing after it"
    assert harness.pipeline.is_closed


def test_a_log_that_ends_in_a_later_term_is_not_asked_about():
    """Checks that sent entries are immutable."""
    harness = ReplicatorHarness(1, TERM + 1)

    assert harness.transport.open_calls(AppendEntriesRequest) == []


# ---- newer terms ----


@pytest.mark.parametrize("where", ["probe", "pipeline"])
def test_a_newer_term_in_an_answer_ends_the_replication(where):
    """Section 5.1"""
    harness = ReplicatorHarness(1)

    if where == "probe":
        harness.answer(harness.probe, no(term=TERM + 1))
    else:
        harness.into_pipeline().append(3)
        harness.answer_pipeline(no(term=TERM + 1))
    harness.runtime.advance(5.0)

    assert harness.posted[0] == NewerTermSeen(TERM, TERM + 1, "n2")
    assert harness.transport.open_calls() == []
    assert harness.matches == ([] if where == "probe" else [1])


@pytest.mark.parametrize("where", ["probe", "pipeline"])
def test_an_invalid_response_is_a_failure_and_does_not_stop_replication(where):
    """Somebody else may answer the next time; nobody would have asked him."""
    harness = ReplicatorHarness(1)

    if where == "probe":
        harness.answer(harness.probe, no(term=IMPOSSIBLE))
    else:
        harness.into_pipeline().append(3)
        harness.answer_pipeline(no(term=IMPOSSIBLE))
    harness.until_asked()

    assert harness.posted == []
    harness.into_pipeline()
    assert harness.matches[-1] == 1


def test_a_success_in_a_newer_term_counts_for_nothing():
    harness = ReplicatorHarness(1).into_pipeline()

    harness.append(3)
    harness.answer_pipeline(yes(term=TERM + 1))

    assert harness.matches == [1]


# ---- what goes wrong ----


@pytest.mark.parametrize(
    "error", [ConnectionLostError("gone"), RPCTimeoutError("late"), RemoteError("odd"), OSError(9)]
)
def test_a_failure_in_the_pipeline_starts_over_behind_the_last_match(error):
    """Covers ETC-54 of tests/scenarios.md."""
    harness = ReplicatorHarness(1, disk_stall_timeout=1.0).into_pipeline()
    harness.append(3)
    harness.append(3)

    if isinstance(error, RPCTimeoutError):
        harness.runtime.advance(1.0)  # `disk_stall_timeout`; one that comes earlier is no failure
    harness.answer_pipeline(error)
    harness.runtime.advance(0.01)
    harness.into_pipeline()

    assert sent(harness.pipeline.requests[0]) == ((1, 1), [3, 3])
    assert len(harness.transport.pipelines) == 2


def test_each_unanswered_request_has_its_own_timeout():
    """However long the pipe thread had waited for an answer before."""
    harness = ReplicatorHarness(1, disk_stall_timeout=1.0, commit_timeout=5.0).into_pipeline()
    harness.answer_pipeline(yes())
    harness.runtime.advance(0.5)

    harness.append(3)
    harness.runtime.advance(0.9)
    assert harness.transport.open_calls(AppendEntriesRequest) == []
    harness.runtime.advance(0.1)
    harness.until_asked()

    assert harness.transport.pipelines[0].is_closed
    assert sent(harness.probe.request) == ((1, 1), [])


def test_the_pipe_thread_waits_for_requests_as_long_as_none_come():
    """It waits for answers all the time, and so a timeout may begin long before a request."""
    harness = ReplicatorHarness(1, disk_stall_timeout=1.0, commit_timeout=5.0).into_pipeline()
    harness.answer_pipeline(yes())
    harness.runtime.advance(1.5)

    harness.append(3)
    harness.runtime.advance(0.9)
    harness.answer_pipeline(yes())

    assert len(harness.transport.pipelines) == 1
    assert harness.matches[-1] == 2


def test_a_refusal_in_the_pipeline_asks_again_where_the_logs_agree():
    """Answers that come after it count for nothing."""
    harness = ReplicatorHarness(1).into_pipeline()
    harness.append(3)
    harness.append(3)
    old = harness.pipeline

    harness.answer_pipeline(no())
    old.answer(yes())
    harness.runtime.run()

    assert harness.matches == [1]
    assert sent(harness.probe.request) == ((1, 1), [])


def test_a_pipeline_without_a_thread_for_its_answers_is_tried_anew():
    harness = ReplicatorHarness(1)
    harness.runtime.no_thread_for = "pipe-"
    harness.into_pipeline()
    harness.append(3)

    harness.runtime.no_thread_for = ""
    harness.runtime.advance(0.05)
    harness.probe.answer(yes(1))
    harness.runtime.run()

    first, second = harness.transport.pipelines
    assert (first.is_closed, first.requests) == (True, [])
    assert sent(second.requests[0]) == ((1, 1), [3])


def test_replication_backs_off_from_a_peer_that_fails_only_on_entries():
    """It answers each probe: that is no success yet."""
    harness = ReplicatorHarness(1).into_pipeline()
    harness.append(3)
    waits = []
    for _ in range(5):
        harness.pipeline.answer(RemoteError("checksum mismatch"))
        waits.append(harness.until_asked(0.001))
        harness.answer(harness.probe, yes(1))

    assert waits == pytest.approx([0.0, 0.02, 0.04, 0.08, 0.16], abs=0.002)


def test_replication_backs_off_after_failures():
    harness = ReplicatorHarness(1, peer_beats=False)
    waits = []
    for _ in range(5):
        harness.probe.answer(PeerUnreachableError("down"))
        waits.append(harness.until_asked(0.001))

    assert waits == pytest.approx([0.01, 0.02, 0.04, 0.08, 0.16], abs=0.002)


@pytest.mark.slow
def test_a_heartbeat_response_ends_the_backoff():
    """Covers peer reconnection."""
    harness = ReplicatorHarness(1, peer_beats=False, heartbeat_timeout=0.1)
    for _ in range(12):
        harness.probe.answer(PeerUnreachableError("down"))
        harness.until_asked(0.05)
    harness.answer(harness.probe, PeerUnreachableError("down"))

    harness.peer_beats = True

    assert harness.until_asked(0.001) <= 0.06


def test_a_peer_that_was_wiped_gets_everything_again():
    harness = ReplicatorHarness(1, 1, 3).into_pipeline()
    assert harness.matches == [3]

    harness.answer_pipeline(no(last_log=0))
    harness.answer(harness.probe, no(last_log=0))
    harness.runtime.advance(0.02)
    harness.into_pipeline()
    harness.answer_pipeline(yes())

    assert sent(harness.pipeline.requests[0]) == ((0, 0), [1, 1, 3])
    assert harness.peer.status().match_index == 3


def test_replication_backs_off_from_a_peer_that_keeps_rejecting(caplog):
    """It lies: or else it would get the whole log as often as it likes, and a log record each."""
    harness = ReplicatorHarness(1, 1, 3).into_pipeline()
    waits = []
    for _ in range(6):
        harness.runtime.advance(0.06)  # something is sent, if only the commit index
        harness.answer_pipeline(no(last_log=0))
        harness.answer(harness.probe, no(last_log=0))
        waits.append(harness.until_asked(0.001))
        harness.into_pipeline()
        harness.answer_pipeline(yes())

    assert waits == pytest.approx([0.01, 0.02, 0.04, 0.08, 0.16, 0.32], abs=0.002)
    assert caplog.text.count("peer rejected entries that it had acknowledged") == 1


def test_a_late_response_never_lowers_the_match_index():
    """Covers ETC-56 of tests/scenarios.md."""
    harness = ReplicatorHarness(1).into_pipeline()
    harness.append(3, 3)

    harness.answer_pipeline(yes(), yes())
    harness.runtime.advance(0.06)
    harness.answer_pipeline(yes())

    assert harness.matches == sorted(harness.matches)


def test_an_entry_that_the_own_disk_has_changed_is_not_sent_but_reported():
    """Covers entry checksums: checked when read to send."""
    harness = ReplicatorHarness(1, 1, next_index=2, start=False)
    log = harness.node.store.get_log(2)
    harness.node.store.store_logs([type(log)(2, 1, data=b"rotten", checksum=log.checksum)])

    harness.start()
    harness.into_pipeline()

    reports = [m for m in harness.posted if isinstance(m, LogCorrupted)]
    assert {report.error.index for report in reports} == {2}
    assert [log.index for call in harness.transport.calls for log in call.request.entries] == []


# ---- snapshots (section 7) ----


def compacted(*terms, upto, with_snapshot=True, **more):
    """A harness whose log was compacted, and the peer behind it."""
    harness = ReplicatorHarness(*terms, next_index=2, start=False, **more)
    last = EntryID(terms[upto - 1], upto)
    harness.log.set_snapshot_boundary(last)
    harness.log.compact_step(upto)
    if with_snapshot:
        sink = harness.node.snapshots.create(1, upto, last.term, servers("n1", "n2"), 1)
        RecordedSnapshot([]).persist(sink)
        sink.close()
    harness.start()
    return harness


def installed(success=True, term=TERM):
    return InstallSnapshotResponse(header("n2"), term, success)


def test_a_peer_behind_the_log_gets_the_newest_snapshot_and_what_follows():
    """Covers ETC-66 and ETC-68 of tests/scenarios.md."""
    harness = compacted(1, 1, 2, 2, 3, upto=3)
    request = harness.snapshot.request
    assert (request.last_log_index, request.last_log_term) == (3, 2)
    assert (request.term, request.configuration) == (TERM, servers("n1", "n2"))
    assert request.size == len(harness.snapshot.reader.read())

    harness.answer(harness.snapshot, installed())
    assert harness.matches == [3]
    assert sent(harness.probe.request) == ((3, 2), [])
    harness.into_pipeline()

    assert sent(harness.pipeline.requests[0]) == ((3, 2), [2, 3])


@pytest.mark.parametrize(
    "result",
    [installed(success=False), installed(term=IMPOSSIBLE), ConnectionLostError("gone")],
)
def test_a_rejected_snapshot_is_sent_again(result):
    """Covers ETC-68 of tests/scenarios.md."""
    harness = compacted(1, 1, 2, 2, 3, upto=3)

    harness.answer(harness.snapshot, result)
    harness.runtime.advance(0.02)

    assert harness.snapshot.request.last_log_index == 3
    assert harness.matches == []
    was_sent = isinstance(result, InstallSnapshotResponse)
    assert harness.counted.count("raft.replication.failedSnapshots") == (0 if was_sent else 1)


def test_a_newer_term_in_the_answer_to_a_snapshot_ends_the_replication():
    harness = compacted(1, 1, 2, 2, 3, upto=3)

    harness.answer(harness.snapshot, installed(success=False, term=TERM + 2))

    assert harness.posted == [NewerTermSeen(TERM, TERM + 2, "n2")]


def test_a_snapshot_of_a_later_term_is_never_sent():
    """Checks that sent entries are immutable."""
    harness = compacted(1, 1, TERM + 1, TERM + 1, upto=3)

    assert harness.transport.open_calls(InstallSnapshotRequest) == []


def test_a_compacted_log_without_a_snapshot_is_a_failure_that_is_tried_again():
    harness = compacted(1, 1, 2, 2, 3, upto=3, with_snapshot=False)

    assert harness.peer.status().failures == 1


@pytest.mark.parametrize(("first_entry", "is_sent"), [(2, True), (3, False)])
def test_an_older_snapshot_is_sent_only_if_entries_can_follow_it(first_entry, is_sent):
    """The leader has restarted before it compacted its log, and then lost its newest snapshot."""
    harness = ReplicatorHarness(1, 1, 2, 2, 3, next_index=2, start=False)
    sink = harness.node.snapshots.create(1, 2, 1, servers("n1", "n2"), 1)
    RecordedSnapshot([]).persist(sink)
    sink.close()
    harness.node.store.delete_range(1, first_entry - 1)
    harness.log.reload()
    harness.log.set_snapshot_boundary(EntryID(2, 4))

    harness.start()

    assert bool(harness.transport.open_calls(InstallSnapshotRequest)) == is_sent
    assert harness.posted == ([] if is_sent else [SnapshotNeeded(TERM)])


def test_a_log_compacted_while_the_pipeline_runs_falls_back_to_the_snapshot():
    harness = ReplicatorHarness(1, max_inflight_appends=1, recent_log_bytes=0).into_pipeline()
    harness.append(3)
    harness.append(3)
    harness.append(3)
    harness.log.store_tail()
    sink = harness.node.snapshots.create(1, 4, 3, servers("n1", "n2"), 1)
    RecordedSnapshot([]).persist(sink)
    sink.close()
    harness.log.set_snapshot_boundary(EntryID(3, 4))
    harness.log.compact_step(4)

    harness.answer_pipeline(yes(), yes())

    assert harness.snapshot.request.last_log_index == 4


def test_a_snapshot_goes_out_no_faster_than_the_rate():
    """Covers large messages."""
    harness = compacted(1, 1, 2, upto=2, snapshot_send_rate=1)
    reader = harness.snapshot.reader
    began = harness.runtime.now

    while reader.read(1):
        pass

    assert harness.runtime.now - began >= reader.count() - 1


def test_stopping_ends_a_transfer():
    harness = compacted(1, 1, 2, upto=2)
    reader = harness.snapshot.reader

    harness.peer.stop()

    with pytest.raises(Exception, match="stopped"):
        reader.read(1)


# ---- moving, leaving, ending ----


def test_a_peer_that_moved_is_asked_at_its_new_address():
    harness = ReplicatorHarness(1).into_pipeline()
    old = harness.pipeline

    harness.peer.update_address(Server("n2", "elsewhere:1"))
    harness.runtime.run()

    assert old.is_closed
    assert harness.probe.address == "elsewhere:1"


def test_a_removed_peer_learns_of_its_removal_and_is_left():
    harness = ReplicatorHarness(1).into_pipeline()
    harness.append(3)
    harness.peer.stop_after_removal(2, seconds=10.0)
    assert harness.retired is harness.peer
    harness.answer_pipeline(yes(), yes())

    harness.commit_index = 2
    harness.runtime.advance(0.06)
    assert harness.pipeline.requests[-1].leader_commit == 2
    harness.answer_pipeline(yes())

    assert harness.pipeline.is_closed


def test_a_removed_peer_that_does_not_answer_is_left_in_time():
    harness = ReplicatorHarness(1).into_pipeline()
    harness.append(3)

    harness.peer.stop_after_removal(2, seconds=1.0)
    harness.runtime.advance(1.1)

    assert harness.pipeline.is_closed


@pytest.mark.parametrize("is_removed", [False, True])
def test_only_a_member_that_goes_away_gets_warnings(caplog, is_removed):
    harness = ReplicatorHarness(1).into_pipeline()
    harness.append(3)
    if is_removed:
        harness.peer.stop_after_removal(2, seconds=1.0)

    harness.peer_beats = False
    harness.answer_pipeline(PeerUnreachableError("closed"))
    harness.runtime.advance(0.5)

    assert harness.peer.heartbeats.failures
    assert ("replication failed" in caplog.text) != is_removed
    assert ("heartbeat failed" in caplog.text) != is_removed


def test_stopping_closes_the_pipeline_and_sends_no_more():
    harness = ReplicatorHarness(1).into_pipeline()

    harness.peer.stop()
    harness.runtime.run()
    harness.append(3)
    harness.runtime.advance(1.0)

    assert harness.pipeline.is_closed
    assert len(harness.transport.pipelines) == 1
    assert harness.node.crashes == []


# ---- what is known of a peer ----


def test_a_status_names_the_last_error_and_what_is_done():
    harness = ReplicatorHarness(1, 1)
    assert harness.peer.status().activity == "probing"

    harness.answer(harness.probe, PeerUnreachableError("connection refused"))
    assert harness.peer.status().last_error == "connection refused"
    assert harness.peer.status().failures == 1

    harness.until_asked()
    harness.into_pipeline()
    status = harness.peer.status()
    assert (status.activity, status.match_index, status.next_index) == ("pipelining", 2, 3)


def test_a_status_tells_how_much_of_a_snapshot_is_sent():
    harness = compacted(1, 1, 1, upto=3)
    assert harness.peer.status().activity == "snapshot 0 %"
    harness.snapshot.reader.read()
    assert harness.peer.status().activity == "snapshot 100 %"


def test_a_snapshot_that_a_peer_rejects_is_reported(caplog):
    harness = compacted(1, 1, 1, upto=3)
    harness.answer(harness.snapshot, installed(success=False))

    assert "peer rejected the snapshot" in harness.peer.status().last_error
    assert "peer rejected the snapshot" in caplog.text


# ---- who sends ----


@pytest.fixture
def with_room(monkeypatch):
    """Pipelines that can tell whether a request leaves at once, as those of the library do."""
    room = [True]

    # A subclass, because `isinstance` remembers for good that a class has fitted a protocol.
    class WithRoom(ScriptedPipeline):
        def has_room(self, size):
            return room[0]

    monkeypatch.setattr("raft.testing.script.ScriptedPipeline", WithRoom)
    return room


def test_the_appending_thread_sends_entries_if_the_pipeline_has_room(with_room):
    """And if the entry before them is in memory: the thread must not wait for the disk either."""
    harness = ReplicatorHarness(1).into_pipeline()
    harness.append(3)
    harness.answer_pipeline(yes(), yes())
    senders = []
    send = harness.pipeline.append_entries
    harness.pipeline.append_entries = lambda request: (
        senders.append(harness.runtime.current()),
        send(request),
    )

    harness.append(3)
    with_room[0] = False
    harness.append(3)

    assert [sender is harness.runtime.test for sender in senders] == [True, False]
    assert [sent(r) for r in harness.pipeline.requests[-2:]] == [((2, 3), [3]), ((3, 3), [3])]


def test_an_entry_counts_only_once_the_peer_has_acknowledged_it():
    harness = ReplicatorHarness(1).into_pipeline()

    harness.append(3)
    assert max(harness.matches) == 1
    harness.answer_pipeline(yes(), yes())

    assert max(harness.matches) == 2


def test_one_thread_sends_at_a_time(with_room):
    """What comes meanwhile leaves with the next request, in order."""
    harness = ReplicatorHarness(1).into_pipeline()
    harness.answer_pipeline(yes())
    door, send = harness.runtime.event(), harness.pipeline.append_entries
    harness.pipeline.append_entries = lambda request: (door.wait(), send(request))
    count = len(harness.pipeline.requests)
    harness.log.append(entries(2, terms=[3]))
    harness.runtime.spawn("sender", harness.peer.trigger_send)
    harness.runtime.run()

    harness.append(3)
    assert len(harness.pipeline.requests) == count
    door.set()
    harness.runtime.run()

    assert [sent(r) for r in harness.pipeline.requests[count:]] == [((1, 1), [3]), ((2, 3), [3])]


def test_the_replicator_thread_retries_a_failed_inline_send(with_room):
    harness = ReplicatorHarness(1).into_pipeline()
    harness.answer_pipeline(yes())

    def fail(_):
        raise RPCTimeoutError("no room after all")

    harness.pipeline.append_entries = fail
    harness.append(3)
    harness.into_pipeline()

    assert sent(harness.pipeline.requests[0]) == ((1, 1), [3])


class Busy(deque):
    """Changes whenever somebody goes through it."""

    def __iter__(self):
        raise RuntimeError("deque mutated during iteration")


def test_a_window_may_be_looked_at_while_others_send():
    """The thread that waits for answers does so without a lock; it halted a leader once."""
    window = InflightWindow(None, 2, 0.0)
    window.inflight = Busy()

    assert window.time_until_timeout(5.0, 3.0) == 3.0
    window.inflight.append(InflightRequest(1, 4.0, None))
    assert window.time_until_timeout(5.0, 3.0) == 2.0


# ---- incarnation records ----


def test_new_records_travel_on_the_open_pipeline_ahead_of_waiting_entries():
    harness = ReplicatorHarness(1, max_inflight_appends=1).into_pipeline()
    harness.append(TERM)
    harness.records = (IncarnationRecord("n3", "abc", 1),)

    harness.peer.send_records()
    harness.answer_pipeline(yes())
    harness.answer_pipeline(yes())

    (pipeline,) = harness.transport.pipelines
    assert [(each.records, sent(each)) for each in pipeline.requests[1:3]] == [
        (harness.records, ((1, 1), [])),
        ((), ((1, 1), [TERM])),
    ]


def test_records_that_change_during_a_probe_are_sent_after_it():
    harness = ReplicatorHarness(1)
    harness.records = (IncarnationRecord("n3", "abc", 1),)

    harness.peer.send_records()
    harness.into_pipeline()

    assert [each.records for each in harness.pipeline.requests][:1] == [harness.records]


def test_records_are_sent_again_after_the_configuration_that_they_belong_to():
    """Until then, a server that is catching up may not know the leader as a voter."""
    harness = ReplicatorHarness(1, 1, 1, next_index=2, start=False, max_append_entries=1)
    harness.records = (IncarnationRecord("n2", "abc", 2),)
    harness.start()

    harness.into_pipeline()
    for _ in range(3):
        harness.answer_pipeline(yes())

    sent_records = [(each.records, len(each.entries)) for each in harness.pipeline.requests]
    assert sent_records == [((), 1), (harness.records, 0), ((), 1)]
