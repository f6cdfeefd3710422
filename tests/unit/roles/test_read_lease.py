"""Test lease reads, which rely on each voter's lease promise (thesis 6.4.1)."""

import pytest

from raft.engine.inbox_messages import NewerTermSeen, PeerIncarnationSeen
from raft.engine.roles.follower import Follower
from raft.engine.roles.leadership.read_lease import _CLOCK_DRIFT_MARGIN
from raft.errors import NotLeaderError
from raft.messages import AppendEntriesRequest, AppendEntriesResponse, TimeoutNowRequest
from raft.testing.script import header, servers
from raft.types import ChangeKind
from tests.unit.roles.fixtures import NOOP, TERM, Bench

LENGTH = 1.0  # seconds that voters promise
USED = LENGTH * (1 - _CLOCK_DRIFT_MARGIN)  # that the leader counts on


def promised(configuration=None, promising=("n2", "n3"), **more):
    """A leader that has just got these promises, and can reach nobody from now on."""
    bench = Bench(
        *([] if configuration is None else [configuration]),
        storing=["n2", "n3", "n4", "n5"],
        leader_lease_timeout=5.0,
        heartbeat_timeout=5.0,
        election_timeout=5.0,
        **more,
    )
    bench.beating = set(promising)
    bench.promise = round(LENGTH * 1000)
    bench.leader.peers.heartbeat_now()
    bench.runtime.run()
    bench.beating.clear()
    return bench


def test_a_read_by_the_lease_asks_nobody():
    bench = promised()
    sent = len(bench.transport.calls)

    assert bench.read(lease=True).result(0) == NOOP
    assert len(bench.transport.calls) == sent
    assert not bench.read().done()


def test_a_read_asks_if_nobody_has_promised_anything():
    bench = Bench(storing=["n2", "n3"])
    sent = len(bench.transport.calls)

    assert bench.read(lease=True).result(0) == NOOP
    assert len(bench.transport.calls) > sent


def test_the_lease_ends_before_the_promises():
    """The clock of the leader may be slower than theirs."""
    bench = promised()

    bench.runtime.advance(USED * 0.99)
    assert bench.read(lease=True).done()
    bench.runtime.advance(USED * 0.02)

    assert not bench.read(lease=True).done()


def test_the_time_in_which_the_machine_was_suspended_counts():
    bench = promised()

    bench.runtime.suspended += USED

    assert not bench.read(lease=True).done()


def test_a_promise_counts_from_when_it_was_asked_for():
    """Its answer may be long on the way, and nobody knows on which."""
    bench = promised(promising=())
    bench.leader.peers.heartbeat_now()
    bench.runtime.run()
    bench.runtime.advance(USED * 0.5)

    for call in bench.transport.open_calls(AppendEntriesRequest):
        answer = AppendEntriesResponse(header(call.server_id), TERM, NOOP, True, promise=1000)
        call.answer(answer)
    bench.runtime.run()

    assert bench.read(lease=True).done()
    bench.runtime.advance(USED * 0.51)
    assert not bench.read(lease=True).done()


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
    bench = promised(servers("n1", "n2", "n3"), ["n2"])
    bench.storing.clear()

    bench.change(ChangeKind.ADD_VOTER, "n4", "n4:1")

    assert not bench.leader.reads.lease.holds()


def test_the_promise_of_a_directory_that_does_not_count_is_none():
    """Covers disk-loss detection: the one that counts now has promised nothing."""
    bench = promised(promising=["n2"])
    replicator = bench.leader.peers._replicators["n2"].heartbeats
    replicator.lease_promise = replicator.lease_promise._replace(incarnation="a")
    assert not bench.leader.reads.lease.holds()

    bench.core.inbox.post(PeerIncarnationSeen(TERM, "n2", "a"))
    bench.runtime.run()

    assert bench.leader.reads.lease.holds()


def test_a_read_by_the_lease_waits_for_an_entry_of_the_own_term():
    """Section 6.4: before it, the leader does not know all that is committed."""
    bench = Bench()
    bench.promise = 1000
    bench.leader.peers.heartbeat_now()
    bench.runtime.run()

    future = bench.read(lease=True)
    assert bench.leader.reads.lease.holds()
    assert not future.done()
    bench.store("n2")

    assert future.result(0) == NOOP


def test_the_lease_is_given_up_for_good_before_a_server_is_told_to_campaign():
    """It may hear that late. The others vote for it in spite of their promises."""
    bench = promised()
    held = []
    respond = bench.transport.respond

    def note(call):
        if isinstance(call.request, TimeoutNowRequest):
            held.append(bench.leader.reads.lease.holds())
            return OSError("no connection")
        return respond(call)

    bench.transport.respond = note
    transfer = bench.transfer("n2", "n2:1")
    bench.runtime.advance(0.05)

    assert held == [False]
    assert transfer.error(0) is not None
    assert bench.is_leading()
    assert not bench.read(lease=True).done()


def test_who_leads_no_more_reads_by_no_lease():
    bench = promised()

    bench.core.inbox.post(NewerTermSeen(TERM, TERM + 1, "n2"))
    bench.runtime.run()
    bench.node.start(Follower)

    assert isinstance(bench.read(lease=True).error(0), NotLeaderError)
