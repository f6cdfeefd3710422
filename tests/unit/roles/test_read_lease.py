"""Test lease reads, which rely on each voter's lease promise (thesis 6.4.1)."""

import pytest

from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import NewerTermSeen, PeerIncarnationSeen
from raft.consensus.read_lease import _CLOCK_DRIFT_MARGIN
from raft.errors import NotLeaderError
from raft.messages import AppendEntriesRequest, AppendEntriesResponse, TimeoutNowRequest
from raft.testing.script import header, servers
from raft.types import ChangeKind
from tests.unit.roles.fixtures import NOOP, TERM, LeaderHarness

LENGTH = 1.0  # seconds that voters promise
USED = LENGTH * (1 - _CLOCK_DRIFT_MARGIN)  # that the leader counts on


def promised(configuration=None, promising=("n2", "n3"), **more):
    """A leader that has just got these promises, and can reach nobody from now on."""
    harness = LeaderHarness(
        *([] if configuration is None else [configuration]),
        storing=["n2", "n3", "n4", "n5"],
        leader_lease_timeout=5.0,
        heartbeat_timeout=5.0,
        election_timeout=5.0,
        **more,
    )
    harness.beating = set(promising)
    harness.promise = round(LENGTH * 1000)
    harness.leader.peers.heartbeat_now()
    harness.runtime.run()
    harness.beating.clear()
    return harness


def test_a_lease_read_sends_no_heartbeat():
    harness = promised()
    sent = len(harness.transport.calls)

    assert harness.read(lease=True).result(0) == NOOP
    assert len(harness.transport.calls) == sent
    assert not harness.read().done()


def test_a_read_without_a_lease_needs_a_round_of_heartbeats():
    harness = LeaderHarness(storing=["n2", "n3"])
    sent = len(harness.transport.calls)

    assert harness.read(lease=True).result(0) == NOOP
    assert len(harness.transport.calls) > sent


def test_the_lease_ends_before_the_promises():
    """The clock of the leader may be slower than theirs."""
    harness = promised()

    harness.runtime.advance(USED * 0.99)
    assert harness.read(lease=True).done()
    harness.runtime.advance(USED * 0.02)

    assert not harness.read(lease=True).done()


def test_the_time_in_which_the_machine_was_suspended_counts():
    harness = promised()

    harness.runtime.suspended += USED

    assert not harness.read(lease=True).done()


def test_a_promise_counts_from_when_it_was_asked_for():
    """Its answer may be long on the way, and nobody knows on which."""
    harness = promised(promising=())
    harness.leader.peers.heartbeat_now()
    harness.runtime.run()
    harness.runtime.advance(USED * 0.5)

    for call in harness.transport.open_calls(AppendEntriesRequest):
        answer = AppendEntriesResponse(header(call.server_id), TERM, NOOP, True, promise=1000)
        call.answer(answer)
    harness.runtime.run()

    assert harness.read(lease=True).done()
    harness.runtime.advance(USED * 0.51)
    assert not harness.read(lease=True).done()


@pytest.mark.parametrize(
    ("configuration", "promising", "holds"),
    [
        (servers("n1"), [], True),
        (servers("n1", "n2"), [], False),
        (servers("n1", "n2"), ["n2"], True),
        (servers("n1", "n2", "n3"), ["n3"], True),
        (servers("n1", "n2", "n3", nonvoters=["n4"]), ["n4"], False),
        (servers("n1", "n2", "n3", "n4", "n5"), ["n2"], False),
        (servers("n1", "n2", "n3", "n4", "n5"), ["n2", "n5"], True),
    ],
)
def test_a_quorum_of_voters_must_have_promised(configuration, promising, holds):
    assert promised(configuration, promising).leader.reads.lease.holds() is holds


def test_the_latest_configuration_counts_committed_or_not():
    """Section 4.1"""
    harness = promised(servers("n1", "n2", "n3"), ["n2"])
    harness.storing.clear()

    harness.change(ChangeKind.ADD_VOTER, "n4", "n4:1")
    harness.refuse_connections("n4")

    assert not harness.leader.reads.lease.holds()


def test_the_promise_of_a_directory_that_does_not_count_is_none():
    """Covers disk-loss detection: the one that counts now has promised nothing."""
    harness = promised(promising=["n2"])
    replicator = harness.leader.peers._replicators["n2"].heartbeats
    replicator.lease_promise = replicator.lease_promise._replace(incarnation="a")
    assert not harness.leader.reads.lease.holds()

    harness.core.inbox.post(PeerIncarnationSeen(TERM, "n2", "a"))
    harness.runtime.run()

    assert harness.leader.reads.lease.holds()


def test_a_read_by_the_lease_waits_for_an_entry_of_the_own_term():
    """Section 6.4: before it, the leader does not know all that is committed."""
    harness = LeaderHarness()
    harness.promise = 1000
    harness.leader.peers.heartbeat_now()
    harness.runtime.run()

    future = harness.read(lease=True)
    assert harness.leader.reads.lease.holds()
    assert not future.done()
    harness.store("n2")

    assert future.result(0) == NOOP


def test_the_lease_is_given_up_for_good_before_a_server_is_told_to_campaign():
    """It may hear that late. The others vote for it in spite of their promises."""
    harness = promised()
    held = []
    respond = harness.transport.respond

    def note(call):
        if isinstance(call.request, TimeoutNowRequest):
            held.append(harness.leader.reads.lease.holds())
            return OSError("no connection")
        return respond(call)

    harness.transport.respond = note
    transfer = harness.transfer("n2", "n2:1")
    harness.runtime.advance(0.05)

    assert held == [False]
    assert transfer.error(0) is not None
    assert harness.is_leading()
    assert not harness.read(lease=True).done()


def test_a_former_leader_rejects_lease_reads():
    harness = promised()

    harness.core.inbox.post(NewerTermSeen(TERM, TERM + 1, "n2"))
    harness.runtime.run()
    harness.node.start(Follower)

    assert isinstance(harness.read(lease=True).error(0), NotLeaderError)
