"""Test the leader lease and leadership verification."""

import pytest

from raft.consensus.inbox_messages import VerifyLeader
from raft.consensus.reads import (
    MIN_CHECK_INTERVAL,
    LeaderLease,
    Verifications,
)
from raft.futures import Future
from raft.testing.script import servers

THREE = servers("n1", "n2", "n3")
FIVE = servers("n1", "n2", "n3", "n4", "n5")
NOW, LEASE = 100.0, 0.5


def contact(configuration, local_id="n1", **seconds_ago):
    heard = {server_id: NOW - seconds for server_id, seconds in seconds_ago.items()}
    return LeaderLease(LEASE, NOW).check_quorum(configuration, local_id, heard, NOW)


@pytest.mark.parametrize(
    ("configuration", "seconds_ago", "in_contact"),
    [
        (servers("n1"), {}, True),
        (THREE, {"n2": 0.1}, True),
        (THREE, {"n2": LEASE}, True),
        (THREE, {"n2": 0.6, "n3": 0.6}, False),
        (THREE, {}, False),
        (FIVE, {"n2": 0.1}, False),
        (FIVE, {"n2": 0.1, "n3": 0.1}, True),
        (servers("n1", "n2", "n3", nonvoters=["n4"]), {"n4": 0.1}, False),
    ],
)
def test_a_quorum_of_voters_must_have_answered_within_the_lease(
    configuration, seconds_ago, in_contact
):
    """Covers ETC-30 and ETC-31 of tests/scenarios.md."""
    assert contact(configuration, **seconds_ago)[0] is in_contact


def test_a_leader_that_is_no_voter_does_not_count_itself():
    without_us = servers("n2", "n3")

    assert not contact(without_us, n2=0.1)[0]
    assert contact(without_us, n2=0.1, n3=0.1)[0]


def test_the_next_look_is_when_the_oldest_contact_would_run_out():
    assert contact(THREE, n2=0.1, n3=0.3)[1] == pytest.approx(0.2)


def test_looks_are_never_closer_than_the_shortest_check():
    assert contact(THREE, n2=LEASE)[1] == MIN_CHECK_INTERVAL


# ---- leadership verification ----


def settle(verifications, configuration, local_id):
    """Answer what is settled, as the leader does."""
    for message in verifications.pop_confirmed(configuration, local_id, lambda *_: True):
        message.future.respond(None)


def request(verifications):
    message = VerifyLeader(Future())
    verifications.add(message)
    return message.future


def test_a_quorum_of_confirmations_answers():
    verifications = Verifications({})
    future = request(verifications)

    settle(verifications, THREE, "n1")
    assert not future.done()
    verifications.confirm("n2", 1)
    settle(verifications, THREE, "n1")

    assert future.error(0) is None


def test_confirmations_of_others_than_voters_do_not_count():
    """Covers leadership verification."""
    verifications = Verifications({})
    future = request(verifications)

    verifications.confirm("n4", 1)
    verifications.confirm("n9", 1)
    settle(verifications, servers("n1", "n2", "n3", nonvoters=["n4"]), "n1")

    assert not future.done()


def test_a_confirmation_counts_for_what_was_asked_before_its_round_only():
    """Covers leadership verification."""
    verifications = Verifications({})
    first, second = request(verifications), request(verifications)

    verifications.confirm("n2", 1)
    settle(verifications, THREE, "n1")

    assert (first.done(), second.done()) == (True, False)


def test_a_late_confirmation_of_an_older_round_does_not_undo_a_newer_one():
    verifications = Verifications({})
    future = request(verifications)
    verifications.confirm("n2", 1)

    verifications.confirm("n2", 0)
    settle(verifications, THREE, "n1")

    assert future.done()


# ---- stalls of the process ----


def test_a_lease_is_looked_at_several_times_before_it_is_over():
    lease = LeaderLease(1.0, now=0.0)

    assert lease.next_check_at == pytest.approx(0.2)
    assert lease.detect_pause(0.2) == 0.0
    assert (lease.is_expired(0.9), lease.is_expired(1.0)) == (False, True)


def test_a_stall_of_the_process_is_excused_by_one_whole_lease():
    lease = LeaderLease(1.0, now=0.0)

    stalled = lease.detect_pause(5.0)

    assert stalled == pytest.approx(4.8)
    assert (lease.is_expired(5.9), lease.is_expired(6.0)) == (False, True)


def test_further_stalls_are_excused_by_their_length_up_to_one_lease():
    """Half of the time held for 0.2 s, a leader had not even half a lease to be answered."""
    lease = LeaderLease(1.0, now=0.0)
    lease.detect_pause(0.5)  # at 1.5 now

    assert lease.detect_pause(0.6) == 0.0
    assert lease.detect_pause(1.1) == pytest.approx(0.3)
    assert (lease.is_expired(1.9), lease.is_expired(2.0)) == (False, True)
    assert lease.detect_pause(2.2) > 0.0
    assert (lease.is_expired(2.4), lease.is_expired(2.5)) == (False, True)  # no more than one
    assert lease.detect_pause(2.9) > 0.0
    assert lease.is_expired(2.9)

    lease.renew(3.0, 1.0)
    assert lease.detect_pause(8.0) > 0.0
    assert (lease.is_expired(8.9), lease.is_expired(9.0)) == (False, True)


def test_the_time_of_stalls_is_taken_off_a_contact_that_waited_meanwhile():
    """It counts from when the question was sent, and the answer could not be read."""
    lease = LeaderLease(LEASE, NOW)
    lease.detect_pause(NOW + 0.35)
    lease.detect_pause(NOW + 0.7)

    def in_contact(sent_at, now):
        heard = {"n2": NOW + sent_at}
        return lease.check_quorum(THREE, "n1", heard, NOW + now)[0]

    assert lease.stalled_since(NOW + 0.3) == LEASE  # no more than one
    assert lease.stalled_since(NOW + 0.4) == pytest.approx(0.35)
    assert lease.stalled_since(NOW + 0.7) == 0.0
    assert in_contact(sent_at=0.3, now=1.29)
    assert not in_contact(sent_at=0.3, now=1.31)
    assert in_contact(sent_at=0.4, now=1.24)
    assert not in_contact(sent_at=0.4, now=1.26)
    assert not in_contact(sent_at=0.7, now=1.21)


def test_looking_a_little_late_is_no_stall():
    lease = LeaderLease(1.0, now=0.0)

    assert lease.detect_pause(0.3) == 0.0
    assert lease.is_expired(1.0)
