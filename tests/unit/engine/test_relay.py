"""Test that a standby server gets true answers from the leader, and repeats no command."""

import pytest

from raft.encoding.results import Raised, dump_answer
from raft.engine.forwarding import relay
from raft.engine.overload.tickets import Tickets
from raft.engine.releases.standby_check import StandbyCheck
from raft.errors import (
    AnswerLostError,
    CommandTooLargeError,
    LeadershipLostError,
    NotLeaderError,
    OperationIDError,
    OutcomeUnknownError,
    RemoteError,
    ShutdownNotAppliedError,
)
from raft.futures import REMOTE, Future
from raft.messages import ForwardRequest, ForwardResponse, ReadinessResponse, RPCHeader
from raft.sessions import Refused
from raft.status.release_state import ReleaseReport
from raft.testing.script import Asked, header
from raft.types import Server
from tests.unit.engine.forwarding import ForwardedCallsHarness
from tests.unit.fake_node import FakeCore

IDLE, INDEX = 10, 7


class Relay(ForwardedCallsHarness):
    """The relay of n1, and its `LeaderClient`. `running` has the leaders' futures."""

    def __init__(self):
        super().__init__()
        self.core, self.header, self.leader_id = FakeCore(), header("n1"), "n2"
        self.servers = {name: relay.RelayServer(self.core) for name in ("n2", "n3")}
        self.woken, self.wait = self.core.runtime.event(), self.core.runtime.advance
        self.tickets = Tickets(self.calls, self.woken.set, lambda *_: None)
        self.client = relay.RelayClient(self.core, self, self.calls, self.tickets, self.woken.set)
        self.running, self.requests, self.first_index, self.loses_responses = [], [], INDEX, False

    def supports_forwarding(self):
        return True

    def is_leader(self, name):
        return name == self.leader_id

    def leader(self):
        return Server(self.leader_id, "")

    def relay(self, target, request):
        asked, server = Asked(request), self.servers[target.id]
        self.requests.append(request)
        rpc, queries = server.begin(asked.rpc, request)
        self.running += [future for _, future in queries]
        self.running += [server.future_for(request, key) for key, _ in request.commands]
        rpc.respond(ForwardResponse(header(target.id), 1, self.first_index))
        if self.loses_responses:
            raise ConnectionResetError
        return asked.response

    def command(self):
        self.client.exchange([call := self.call()], ForwardRequest(self.header, ((call.id, b"x"),)))
        return call.future

    def query(self, future=None, question=b"?"):
        self.client.query(question, future := future or Future())
        self.poll()
        return future

    def poll(self, after=0):
        self.wait(after)
        if self.client.poll_delay() is not None:
            self.client.exchange([], ForwardRequest(self.header, ()))

    def answer(self, result):
        self.running.pop().respond(result)
        self.poll()


@pytest.fixture
def host():
    return Relay()


def test_each_caller_gets_its_own_answer_as_soon_as_that_is_ready(host):
    query, command = host.query(), host.command()
    assert host.woken.is_set()
    host.answer("written")
    assert (command.result(0), command.index(), query.done()) == ("written", INDEX, False)
    host.answer("read")
    assert (query.result(0), host.client.poll_delay(), host.running) == ("read", None, [])


@pytest.mark.parametrize("ask", [Relay.query, Relay.command])
def test_an_exception_of_the_state_machine_is_an_answer(host, ask):
    future = ask(host)
    host.running[0]._answer = dump_answer(Raised(KeyError("k")))
    host.running[0].fail(KeyError("k"))
    host.poll()
    assert isinstance(future.exception(0), KeyError)


def test_the_answer_for_another_process_is_passed_on_undecoded(host):
    future = host.query(Future(REMOTE))
    host.answer("read")
    assert future._answer == dump_answer("read")


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"is_applied": True}, AnswerLostError),
        ({"is_id_conflict": True}, OperationIDError),
        ({}, OutcomeUnknownError),
    ],
)
def test_the_refusal_of_a_session_keeps_its_meaning(host, fields, error):
    command = host.command()
    host.answer(Refused("refused", **fields))
    assert (type(command.exception(0)), host.again) == (error, [])


@pytest.mark.parametrize(
    "fault", ["lost response", "lost leadership", "expired channel", "new leader"]
)
def test_after_a_fault_a_query_is_repeated_and_a_command_is_not(host, fault):
    query, command = host.query(), host.command()
    if fault == "lost response":
        host.loses_responses = True
        with pytest.raises(ConnectionResetError):
            host.poll()
        host.loses_responses = False
    elif fault == "expired channel":
        host.wait(IDLE + 1)
        host.servers["n2"].expire()
        with pytest.raises(RemoteError):
            host.poll()
    elif fault == "lost leadership":
        for future in host.running:
            future.fail(LeadershipLostError("deposed"))
        host.poll()
    else:
        host.leader_id = "n3"
    host.poll(2)
    host.answer("read")

    assert (query.result(0), type(command.exception(0)), host.again) == (
        "read",
        OutcomeUnknownError,
        [],
    )
    assert fault == "new leader" or all(each.done() for each in host.running)


def test_a_slow_command_gets_its_result_from_a_leader_that_has_just_stepped_down(host):
    command = host.command()
    host.poll(IDLE + 1)
    host.servers["n2"].expire()
    host.leader_id = "n3"
    host.answer("written")
    assert command.result(0) == "written"


def test_a_query_moves_to_a_new_leader_at_once(host):
    host.query()
    host.leader_id = "n3"
    host.poll()
    assert len(host.running) == 2


def test_a_duplicated_request_is_refused(host):
    host.command()
    with pytest.raises(RemoteError):
        host.relay(host.leader(), host.requests[0])


def test_a_late_request_of_an_old_channel_does_not_disturb_the_new_one(host):
    host.command()
    host.answer("first")
    command = host.command()
    with pytest.raises(RemoteError):
        host.relay(host.leader(), host.requests[1])
    host.servers["n2"].future_for(host.requests[0], b"id").respond("stale")
    host.answer("second")
    assert command.result(0) == "second"


def test_no_answer_is_awaited_for_a_refused_command(host):
    host.first_index = 0
    host.command()
    assert host.client.poll_delay() is None


def test_the_leader_drops_a_query_whose_caller_has_left(host):
    host.query().fail(TimeoutError())
    host.poll()
    assert (host.running[0].done(), host.client.poll_delay()) == (True, None)


def test_a_query_that_no_leader_serves_fails_in_the_end(host):
    query = host.query()
    host.running[0].fail(LeadershipLostError("deposed"))
    host.poll(IDLE + 1)
    assert (type(query.exception(0)), host.client.poll_delay()) == (NotLeaderError, None)


def test_polling_slows_down_while_nothing_happens(host):
    host.query()
    eager = host.client.poll_delay()
    host.poll(1)
    assert host.client.poll_delay() > 10 * eager
    host.command()
    assert host.client.poll_delay() == eager


def test_a_shutdown_fails_present_and_later_queries(host):
    query = host.query()
    host.client.close(ShutdownNotAppliedError("stopped"))
    assert isinstance(query.exception(0), ShutdownNotAppliedError)
    assert isinstance(host.query().exception(0), ShutdownNotAppliedError)


def test_an_oversized_query_or_answer_fails_alone(host, monkeypatch):
    host.core.config.max_command_bytes = 8
    monkeypatch.setattr(relay, "MAX_COMMAND_BYTES", 8)
    assert isinstance(host.query(question=bytes(9)).exception(0), CommandTooLargeError)
    query = host.query(question=bytes(8))
    host.answer(bytes(9))
    assert isinstance(query.exception(0), AnswerLostError)


@pytest.mark.parametrize("limit", ["MAX_ITEMS", "BATCH_BYTES"])
def test_queries_and_answers_are_split_into_bounded_messages(host, monkeypatch, limit):
    monkeypatch.setattr(relay, limit, 1)
    host.client.query(b"?", first := Future())
    second = host.query()
    assert len(host.running) == 1
    host.poll()
    host.running[0].respond(1)
    host.answer(2)
    assert (first.done(), second.done()) == (True, False)


@pytest.mark.parametrize(
    ("fields", "objection"),
    [({"index": 1}, ""), ({"is_undecided": True}, None), ({"reason": "wait"}, "wait")],
)
@pytest.mark.parametrize(
    "later", [ReleaseReport("new", "active"), ReleaseReport("new", "standby", is_stopping=True)]
)
def test_readiness_needs_the_leaders_word_for_each_time_on_standby(host, fields, objection, later):
    host.ask_readiness = lambda _: ReadinessResponse(RPCHeader("n2"), 1, **fields)
    host.core.state.has_vote = lambda _: True
    reports = [later, ReleaseReport("new", "standby")]
    check = StandbyCheck(host.core, host.core.state, host, host.core.features.release, reports.pop)
    assert check.poll()
    assert check.objection == objection
    assert (check.poll(), check.objection) == (None, None)


def test_a_server_that_stands_by_for_long_warns_once(host, caplog):
    host.ask_readiness = lambda _: ReadinessResponse(RPCHeader("n2"), 1, 1)
    host.core.state.has_vote = lambda _: True
    report, release = ReleaseReport("0123456789ab+py3.15", "standby"), host.core.features.release
    check = StandbyCheck(host.core, host.core.state, host, release, lambda: report)
    for seconds, count in (0, 0), (599, 0), (2, 1), (601, 1):
        host.core.runtime.advance(seconds)
        check.poll()
        assert caplog.text.count("compare the lines") == count
