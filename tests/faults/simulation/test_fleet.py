"""Test what non-voters cost their leader, and what their callers get.

This is the rule "batches for non-voters" of docs/design-rules.md.
"""

import pytest

from benchmarks.fleet.simulated import LINK_DELAY, Fleet, Total
from raft.futures import Future
from raft.sessions import ExactlyOnce

ROUND_TRIP = 2 * LINK_DELAY


def play(story, size=4, *arguments, **settings):
    def grow_and_play(fleet):
        fleet.grow(size)
        return story(fleet)

    return Fleet(*arguments, **settings).run(grow_and_play)


def messages_to(fleet, name, action):
    """Return how many messages the leader sends to a server during `action`."""
    link = fleet.leader, name
    before = fleet.network.sent[link]
    action()
    return fleet.network.sent[link] - before


def write(fleet, count=1):
    for _ in range(count):
        fleet.on(fleet.leader, lambda node: node.call(b"x"))


# ---- requests ----


@pytest.mark.parametrize("method", ["call", "query"])
def test_a_request_sends_nothing_to_a_nonvoter_without_callers(method):
    def story(fleet):
        def send_requests():
            for _ in range(50):
                fleet.on(fleet.leader, lambda node: getattr(node, method)(b"x"))

        assert messages_to(fleet, fleet.nonvoters[0], send_requests) <= 2

    play(story)


def test_an_idle_nonvoter_gets_at_most_four_messages_a_second():
    def story(fleet):
        assert messages_to(fleet, fleet.nonvoters[0], lambda: fleet.scheduler.sleep(20)) <= 80

    play(story)


@pytest.mark.parametrize("idle_seconds", [0.0, 0.07, 5.0])
def test_a_nonvoter_applies_a_write_within_a_quarter_of_a_second(idle_seconds):
    def story(fleet):
        node = fleet.nodes[fleet.nonvoters[0]]
        for _ in range(5):
            fleet.scheduler.sleep(idle_seconds)
            write(fleet)
            index = fleet.nodes[fleet.leader].last_index()
            fleet.wait_until(lambda index=index: node.applied_index() >= index, 0.24)

    play(story)


@pytest.mark.parametrize("method", ["call", "query"])
def test_a_request_on_a_nonvoter_waits_for_no_batch(method):
    def story(fleet):
        for _ in range(5):
            fleet.scheduler.sleep(0.13)
            write(fleet, 3)
            began = fleet.scheduler.now
            fleet.on(fleet.nonvoters[0], lambda node: getattr(node, method)(b"x"))
            assert fleet.scheduler.now - began < 0.02

    play(story)


def test_a_watch_on_a_nonvoter_waits_for_no_batch():
    def story(fleet):
        name = fleet.nonvoters[0]
        watch = fleet.on(name, lambda node: node.watch(b"total"))
        for _ in range(5):
            before = fleet.on(name, lambda _: watch.get())
            fleet.scheduler.sleep(1.3)
            write(fleet)
            fleet.scheduler.sleep(0.02)
            assert fleet.on(name, lambda _: watch.get()) == before + 1

    play(story)


class Waited(Total):
    """Answers a query with the next command, as `raft.shared` does for the waiter of a lock."""

    def __init__(self):
        self.waiters = []

    def query(self, question):
        self.waiters.append(Future())
        return self.waiters[-1]

    def apply(self, log):
        while self.waiters:
            self.waiters.pop().respond(None)
        return super().apply(log)


@pytest.mark.parametrize("waited_seconds", [0.01, 9.0])
@pytest.mark.parametrize("is_transferred", [False, True])
def test_a_long_poll_on_a_nonvoter_waits_for_no_batch(waited_seconds, is_transferred):
    def story(fleet):
        name = fleet.nonvoters[0]
        poll = fleet.processes[name].spawn(
            "poll", lambda: fleet.nodes[name].query(b"", 60, is_consistent=False)
        )
        fleet.scheduler.sleep(waited_seconds)
        if is_transferred:
            fleet.on(fleet.leader, lambda node: node.leadership_transfer().result())
            fleet.scheduler.sleep(0.5)

        fleet.on(fleet.leader, lambda node: node.apply(b"release").result())

        poll.join(10 * ROUND_TRIP)
        assert not poll.is_alive()

    play(story, 4, lambda: ExactlyOnce(Waited()))


def test_a_promoted_server_gets_entries_at_once():
    def story(fleet):
        name = fleet.nonvoters[0]
        fleet.on(fleet.leader, lambda node: node.add_voter(name, name).result())

        assert messages_to(fleet, name, lambda: write(fleet, 20)) >= 20

    play(story)
