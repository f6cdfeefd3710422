"""Test for how long a watch's callers wait in an outage, in virtual time."""

import gc
import math

import pytest

from raft.encoding.results import dump_answer
from raft.encoding.values import load_value
from raft.errors import CommandTooLargeError, EnqueueTimeoutError, NotLeaderError, RaftError
from raft.testing.manual import ManualRuntime
from raft.watching.poller import POLL_PREFIX, Source
from raft.watching.watch import Adapter, Watch

STEP = 0.05


class Node:
    """Answers each poll that must be answered within a step, unless it is `silent` or `failing`."""

    def __init__(self):
        self.runtime, self.state, self.release, self.polls = ManualRuntime(), "up", b"old", []
        self.source = Source(self.start_poll, self.runtime, lambda: None, lambda: None)

    def start_poll(self, poll, future):
        self.polls.append((poll, future))

    def run(self, seconds):
        for _ in range(round(seconds / STEP)):
            self.runtime.advance(STEP)
            polls, self.polls = self.polls, []
            for poll, future in polls:
                self.answer(poll, future)

    def answer(self, poll, future):
        must_answer, digests = load_value(poll.removeprefix(POLL_PREFIX))
        if len(poll) > 1000:
            future.fail(CommandTooLargeError("too large"))
        elif self.state == "failing":
            future.fail(NotLeaderError())
        elif self.state == "up" and must_answer:
            results = dict.fromkeys(digests, (b"1", dump_answer("on")))
            future.respond([POLL_PREFIX, results | {b"release": (self.release,) * 2}, []])

    def start(self, call):
        outcomes = []

        def run():
            try:
                outcomes.append(call())
            except RaftError as error:
                outcomes.append(type(error))

        self.runtime.spawn("caller", run)
        return outcomes

    def time(self, call):
        """Return a call's result or the class of its error, and its whole seconds."""
        began, outcomes = self.runtime.now, self.start(call)
        while not outcomes:
            self.run(STEP)
        return outcomes[0], round(self.runtime.now - began)


class NeedsNewRelease(Adapter):
    about_release = b"release"

    def declarations(self, release):
        return release.partition(b",")[0]

    def fit(self, release):
        return self.question if release == b"new" else EnqueueTimeoutError("the release lacks it")


@pytest.fixture
def node():
    return Node()


@pytest.mark.parametrize("state", ["failing", "silent"])
def test_a_worker_that_starts_in_an_outage_waits_once(node, state):
    node.state, flags = state, Watch(node.source, b"flags")

    assert [node.time(flags.get)[1] for _ in range(3)] == [10, 0, 0]

    node.state = "up"
    node.run(11)
    assert node.time(flags.get) == ("on", 0)


@pytest.mark.parametrize("state", ["failing", "silent"])
def test_a_worker_that_has_seen_the_outage_begin_does_not_wait_again(node, state):
    flags = Watch(node.source, b"flags")
    node.time(flags.get)
    node.state = state

    node.run(12.5)

    outcome, seconds = node.time(flags.get)
    assert issubclass(outcome, TimeoutError)
    assert seconds == 0


def test_a_view_that_makes_a_new_watch_for_each_request_waits_once(node):
    node.state, waits = "failing", []

    for _ in range(3):
        waits.append(node.time(lambda: Watch(node.source, b"flags").get())[1])
        gc.collect(0)
        node.run(3)

    assert waits == [10, 0, 0]


def test_any_result_of_the_process_serves_an_unlimited_get_in_an_outage(node):
    flags = Watch(node.source, b"flags")
    node.time(lambda: flags.wait_for(bool))
    node.state = "failing"
    node.run(15)

    assert node.time(lambda: Watch(node.source, b"flags").get(math.inf)) == ("on", 0)
    assert node.time(lambda: flags.get(math.inf)) == ("on", 0)


def test_a_key_is_not_taken_for_an_age(node):
    with pytest.raises(TypeError, match=r"get\(\)\['sale'\]"):
        Watch(node.source, b"flags").get("sale")


def test_wait_for_has_its_own_ten_seconds_in_an_outage(node):
    node.state, flags = "failing", Watch(node.source, b"flags")
    node.time(flags.get)

    assert node.time(lambda: flags.wait_for(bool))[1] == 10


def test_get_waits_once_for_a_release(node):
    flags = Watch(node.source, b"flags")
    flags._use(NeedsNewRelease(b"flags"))

    assert [node.time(flags.get) for _ in range(2)] == [(EnqueueTimeoutError, i) for i in (10, 0)]

    node.release = b"old, after its first command"
    assert node.time(flags.get) == (EnqueueTimeoutError, 0)

    node.release = b"new"
    assert node.time(flags.get) == ("on", 0)


@pytest.mark.parametrize("first_answer", ["up", "failing"], ids=["connected", "disconnected"])
def test_a_pause_of_the_own_process_is_no_outage(node, first_answer):
    flags = Watch(node.source, b"flags")
    node.time(flags.get)
    waiting = node.start(lambda: flags.wait_for(lambda _: False))
    node.run(1)

    node.runtime.now += 60  # no thread runs meanwhile
    node.state = first_answer
    node.run(0.5)
    getting = node.start(flags.get)
    node.state = "up"
    node.run(3)

    assert (waiting, getting) == ([], ["on"])


def test_an_oversized_question_fails_alone(node):
    flags, page = Watch(node.source, b"flags"), Watch(node.source, b"x" * 2000)

    assert node.time(page.get) == (CommandTooLargeError, 0)
    assert node.time(flags.get) == ("on", 0)
    assert node.time(page.get) == (CommandTooLargeError, 0)
