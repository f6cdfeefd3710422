"""Test that every query ends: with an answer, at a stop, or at another server."""

import pytest

from raft.encoding.results import decode_answer
from raft.engine.forwarding.relay import _RETRY
from raft.engine.releases.labels import ENTRY_PREFIX, is_standby_error
from raft.engine.versions.tracker import make_release_entry
from raft.errors import NotLeaderError, ShutdownNotAppliedError
from raft.futures import REMOTE, Future
from raft.messages import RelayRequest
from raft.runtime import Deadline
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedNode, entries, header
from raft.types import Log
from tests.unit.roles.fixtures import LeaderHarness


class Queried(RecordingFSM):
    def __init__(self):
        super().__init__()
        self.answers, self.asked = {b"now": [1], b"later": Future()}, []

    def query(self, question):
        self.asked.append(question)
        return self.answers[question]


@pytest.fixture
def node():
    """A follower whose log opens another release at entry 2, which is not committed yet."""
    opening = Log(2, 1, *make_release_entry(ENTRY_PREFIX + b"other")).sealed()
    node = ScriptedNode(
        fsm=Queried(), log=[opening, *entries(3, terms=[1])], config={"release": "own"}
    )
    node.runtime.run()
    return node


def ask(node, question, future=None):
    node.core.fsm.queries.submit(question, future := future or Future())
    node.runtime.run()
    return future


def test_a_query_returns_or_raises_and_leaves_the_machine_idle(node):
    assert isinstance(ask(node, b"unknown").exception(0), KeyError)
    assert (ask(node, b"now").result(0), node.core.fsm.activity()) == ([1], ("", 0))


def test_a_later_command_cannot_change_the_answer_for_another_process(node):
    future = ask(node, b"now", Future(REMOTE))
    node.fsm.answers[b"now"].clear()
    assert decode_answer(future._answer) == [1]


def test_a_machine_may_answer_later(node):
    future = ask(node, b"later")
    node.fsm.answers[b"later"].respond(7)
    assert future.result(0) == 7


def test_the_machine_does_no_work_for_a_caller_that_has_left(node):
    (future := ask(node, b"later")).fail(TimeoutError())
    ask(node, b"now", future)
    assert (node.fsm.answers[b"later"].done(), node.fsm.asked) == (True, [b"later"])


@pytest.mark.parametrize("end", ["stop", "abandon"])
def test_a_stop_fails_waiting_and_later_queries(node, end):
    waiting = ask(node, b"later")
    node.core.fsm.queries.submit(b"now", queued := Future())
    getattr(node.core.fsm, end)()
    node.runtime.run()
    assert queued.done()
    for future in (waiting, queued, ask(node, b"now")):
        assert isinstance(future.exception(0), ShutdownNotAppliedError)


def test_a_server_that_stands_by_answers_nothing_from_its_stale_state(node):
    waiting = ask(node, b"later")
    node.core.fsm.notify_when_applied(3, read := Future())
    node.core.apply_committed(3)
    node.runtime.run()

    assert is_standby_error(read.exception(0))
    for future in (waiting, ask(node, b"now")):  # this error comes from the relay
        assert "transport cannot forward" in str(future.exception(0))
    assert (node.fsm.commands(), node.core.fsm.pending()) == ([], 0)


def relayed(sender="n2", commands=(), queries=(), sequence=1):
    return RelayRequest(header(sender), commands, channel=b"c", sequence=sequence, queries=queries)


def test_only_a_member_may_relay(node):
    assert isinstance(node.ask(relayed("n9")).error, NotLeaderError)


def test_a_follower_returns_a_relayed_query_without_running_it(node):
    ((_, answer),) = node.ask(relayed(queries=((b"1", b"now"),))).response.answers
    assert (answer.startswith(_RETRY), node.fsm.asked) == (True, [])


def test_a_leader_computes_the_result_of_a_relayed_command():
    leader = LeaderHarness(storing=["n2"]).node
    first = leader.deliver(relayed(commands=((b"call/n2/1", b"x"),))).response
    ((_, answer),) = first.answers + leader.deliver(relayed(sequence=2)).response.answers
    assert decode_answer(answer[1:]) == len(leader.fsm.commands()) == 2


def test_a_leader_records_a_relayed_result_as_one_that_it_has_acknowledged():
    leader = LeaderHarness(storing=["n2"]).node
    leader.deliver(relayed(commands=((b"call/n2/1", b"x"),)))
    assert leader.core.fsm.checks.record.slot(leader.core.raft_log.last_index())[3]


def test_a_read_that_begins_on_standby_fails_even_if_its_index_is_applied(node):
    node.core.apply_committed(3)
    node.runtime.run()
    node.core.fsm.notify_when_applied(1, read := Future())
    assert is_standby_error(read.exception(0))


@pytest.mark.parametrize(
    "config", [{}, {"max_append_entries": 1}], ids=["default", "small batches"]
)
def test_cheap_commands_are_not_limited_to_one_for_each_slow_query(config):
    class Slow(RecordingFSM):
        def query(self, _):
            node.runtime.now += 0.08
            return len(self.commands())

    node = ScriptedNode(fsm=Slow(), log=entries(2, terms=[1] * 400), config=config)
    node.core.fsm.has_waiting_commands = True
    queries = [Future() for _ in range(20)]
    for query in queries:
        node.core.fsm.queries.submit(b"count", query)

    node.core.fsm.commit(401)
    node.runtime.run()

    assert queries[-1].result(0) > 200


class SlowCounter(RecordingFSM):
    """Answers with the number of its commands, and waits for `door` before that."""

    def query(self, question):
        self.door.wait()
        return len(self.commands())


@pytest.fixture
def busy():
    """A follower whose queries wait for `fsm.door`, and whose entry 2 is not committed yet."""
    node = ScriptedNode(fsm=SlowCounter(), log=entries(2, terms=[1]))
    node.fsm.door = node.runtime.event()
    node.runtime.run()
    return node


@pytest.mark.parametrize("end", ["stop", "abandon"])
def test_a_stop_fails_the_queries_that_an_overload_has_passed_over(busy, end):
    ask(busy, b"count")
    expired, *patient = futures = [Future() for _ in range(4)]
    for future, timeout in zip(futures, [0.5, 60, 60, 60], strict=True):
        busy.core.fsm.queries.submit(b"count", future, Deadline(busy.runtime, timeout))
    busy.runtime.advance(1.0)
    expired.fail(TimeoutError())
    door, busy.fsm.door = busy.fsm.door, busy.runtime.event()
    door.set()
    busy.runtime.advance(1.0)  # the machine has noticed the timeout, and runs one patient query

    getattr(busy.core.fsm, end)()
    busy.fsm.door.set()
    busy.runtime.run()

    assert all(future.done() for future in patient)
    assert sum(isinstance(i.exception(0), ShutdownNotAppliedError) for i in patient) >= 2


def test_a_query_waits_for_a_write_that_a_peer_has_acknowledged_during_the_round(busy):
    """It arrives in a round that has already begun, and takes the turn of a caller that left."""
    queries = busy.core.fsm.queries
    queries.submit(b"count", first := Future())
    queries.submit(b"count", abandoned := Future())
    busy.runtime.run()
    abandoned.fail(TimeoutError())

    queries.raise_floor(2)
    after_write = ask(busy, b"count")
    busy.fsm.door.set()
    busy.runtime.run()
    assert (first.result(0), after_write.done()) == (0, False)

    busy.core.apply_committed(2)
    busy.runtime.run()
    assert after_write.result(0) == 1
