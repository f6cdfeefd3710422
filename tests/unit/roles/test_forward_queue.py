"""Test that forwarded commands wait to share a round, but never long and never out of order."""

import math

import pytest

from raft.engine.forwarding.forward_queue import ForwardQueue
from raft.messages import ForwardRequest
from raft.testing.script import header
from tests.unit.fake_node import Fake

MAX_WAIT = 0.01


class Rounds:
    """A queue whose methods return the senders of the requests that are due."""

    def __init__(self, *, is_in_flight=False, distant=()):
        self.now, self.is_in_flight = 1.0, is_in_flight
        shared = Fake(may_wait=b"step".__eq__, is_from_busy_worker=b"step".__eq__)
        self.queue = ForwardQueue(
            shared, lambda: self.is_in_flight, lambda: self.now, lambda: set(distant)
        )

    def add(self, sender, commands=(b"x",), **network):
        request = ForwardRequest(header(sender), tuple((b"", each) for each in commands))
        return [each.rpc for each in self.queue.add(sender, request, **{"is_near": True} | network)]

    def commit(self):
        self.is_in_flight = False
        return [each.rpc for each in self.queue.on_commit()]

    def wait(self, seconds=MAX_WAIT):
        self.now += seconds
        return [each.rpc for each in self.queue.take_if_due()]


def test_commands_wait_for_the_round_in_flight_and_keep_their_order():
    rounds = Rounds(is_in_flight=True)
    assert rounds.add("n3") == rounds.add("n2") == []
    assert (rounds.commit(), rounds.queue.deadline()) == (["n3", "n2"], math.inf)


@pytest.mark.parametrize(
    ("command", "network", "waits"),
    [
        (b"x", {"is_near": False}, False),
        (b"step", {"is_near": False}, True),
        (b"step", {"is_alone": True}, False),
    ],
)
def test_only_steps_wait_for_distant_servers_and_nothing_on_a_sole_one(command, network, waits):
    assert (Rounds(is_in_flight=True).add("n2", [command], **network) == []) == waits


@pytest.mark.parametrize(
    ("commands", "is_expected"), [([b"step"], True), ([b"x"] * 3, True), ([b"x"] * 2, False)]
)
def test_a_round_waits_for_a_host_that_was_busy_in_the_last_one(commands, is_expected):
    rounds = Rounds()
    assert rounds.add("n2", commands) == ["n2"]
    rounds.commit()
    assert (rounds.add("n3"), rounds.add("n2")) == (
        ([], ["n3", "n2"]) if is_expected else (["n3"], ["n2"])
    )


def test_a_round_does_not_wait_for_the_callers_of_a_distant_voter():
    rounds = Rounds(distant=["n2"])
    rounds.add("n2", [b"x"] * 3)
    rounds.commit()
    assert rounds.add("n3") == ["n3"]


def test_an_idle_leader_waits_for_nobody():
    rounds = Rounds()
    rounds.add("n2", [b"step"])
    rounds.commit()
    rounds.wait()
    assert rounds.add("n3") == ["n3"]


def test_later_commands_and_commits_do_not_extend_a_wait():
    rounds = Rounds()
    rounds.add("n2", [b"step"])
    rounds.is_in_flight = True
    assert rounds.add("n3") == rounds.wait(0.006) == rounds.add("n4") == rounds.commit() == []
    assert rounds.queue.deadline() == 1.0 + MAX_WAIT
    assert rounds.wait(0.006) == ["n3", "n4"]


def test_waits_that_time_out_are_tried_ever_more_rarely():
    rounds, waited = Rounds(is_in_flight=True), []
    for number in range(16):
        rounds.add("n2")
        if rounds.wait():
            waited.append(number)
    assert waited == [0, 1, 3, 7, 15]
