"""Test how the leader and its followers exchange reports."""

from dataclasses import replace

import pytest

from raft.codec import decode_message, encode_message
from raft.consensus.append_entries import receive_heartbeat
from raft.errors import ProtocolError
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    RPCHeader,
    ServerReport,
    StopRequest,
    TimeoutNowRequest,
)
from raft.status.release_state import ReleaseReport
from raft.testing.script import Asked, ScriptedNode, entries, header
from tests.unit.roles.fixtures import TERM, LeaderHarness

HEARTBEAT = AppendEntriesRequest(header("n2"), 1, report=ServerReport())
STANDBY = ServerReport(release=ReleaseReport("new", "standby"))


def append(node):
    last = node.core.raft_log.last()
    logs = tuple(entries(last.index + 1, terms=(1,)))
    return node.ask(AppendEntriesRequest(header("n2"), 1, last.index, last.term, logs)).response


@pytest.mark.parametrize("has_news", [False, True])
def test_an_acknowledgement_has_at_most_fifty_bytes(has_news):
    node = ScriptedNode(config={"priority": 5, "release": "2024-01-01"})
    node.core.has_news = has_news

    response = append(node)

    own = replace(response.header, address="10.0.0.11:7001")
    _, payload = encode_message(replace(response, header=own, term=200, last_log=10**9))
    assert response.success
    assert own.incarnation
    assert len(payload) <= 50


def test_acknowledgements_announce_a_new_report_until_a_heartbeat_has_fetched_it():
    node = ScriptedNode()
    assert append(node).has_news  # the leader may know only the server's previous process
    assert not node.ask(HEARTBEAT).response.report.is_unhealthy
    assert not append(node).has_news

    node.core.advertise_health(is_unhealthy=True)

    assert append(node).has_news
    assert node.ask(HEARTBEAT).response.report.is_unhealthy
    assert not append(node).has_news


@pytest.mark.parametrize("prev_index", [1, 99], ids=["accepted", "rejected"])
def test_a_leader_s_first_request_exchanges_the_reports(prev_index):
    node = ScriptedNode(config={"priority": 5})

    asked = node.ask(AppendEntriesRequest(header("n2"), 1, prev_index, 1, report=STANDBY))

    assert (asked.response.report.priority, node.core.state.leader_report) == (5, STANDBY)


def test_a_leader_without_a_report_does_not_inherit_that_of_the_previous_one():
    node = ScriptedNode()
    node.ask(replace(HEARTBEAT, report=STANDBY))

    node.ask(AppendEntriesRequest(header("n3"), 2))

    assert node.core.state.leader_report == ServerReport()


@pytest.mark.parametrize(
    "request_",
    [
        TimeoutNowRequest(header("n2"), 1, STANDBY),
        AppendEntriesRequest(header("n3"), 2, report=STANDBY),
    ],
    ids=["transfer", "next leader"],
)
def test_a_heartbeat_that_the_main_thread_overtakes_does_not_replace_a_later_report(request_):
    node = ScriptedNode()
    node.ask(HEARTBEAT)
    record = node.core.state.try_record_heartbeat

    def record_and_fall_behind(*arguments):
        is_recorded = record(*arguments)
        assert node.ask(request_).error is None
        return is_recorded

    node.core.state.try_record_heartbeat = record_and_fall_behind
    receive_heartbeat(node.core, Asked(HEARTBEAT).rpc)

    assert node.core.state.leader_report == STANDBY


def test_the_leader_has_a_report_before_its_first_heartbeat():
    harness = LeaderHarness()
    harness.priorities["n2"] = 5

    harness.store("n2")

    assert not any(call.request.is_heartbeat() for call in harness.transport.calls)
    assert harness.core.peer_reports() == {"n2": ServerReport(priority=5)}


@pytest.mark.parametrize("has_news", [False, True])
def test_the_leader_fetches_an_announced_report_at_once(has_news):
    harness = LeaderHarness(storing=["n2", "n3"])
    harness.priorities["n2"], respond = 5, harness.transport.respond
    harness.transport.respond = lambda call: replace(respond(call), has_news=has_news)

    harness.node.apply(b"x")
    harness.runtime.run()

    assert harness.core.peer_reports()["n2"].priority == (5 if has_news else 0)


def test_a_late_report_does_not_replace_that_of_a_later_request():
    """The late one may come from a process with other code, which has since been replaced."""
    harness = LeaderHarness()
    harness.beating.remove("n2")
    harness.runtime.advance(0.03)
    calls = [call for call in harness.transport.open_calls() if call.server_id == "n2"]
    probe, heartbeat = sorted(calls, key=lambda call: call.request.is_heartbeat())

    for call, priority in ((heartbeat, 2), (probe, 1)):
        report = ServerReport(priority=priority)
        call.answer(AppendEntriesResponse(header("n2"), TERM, 2, True, report=report))
        harness.runtime.run()

    assert harness.core.peer_reports()["n2"].priority == 2


@pytest.mark.parametrize("field", ["name", "sealed"])
@pytest.mark.parametrize("name", ["two words", "-", "x" * 129])
def test_a_report_with_a_name_that_no_log_entry_could_hold_is_refused(field, name):
    request = StopRequest(RPCHeader("n2"), release=ReleaseReport(**{field: name}))

    with pytest.raises(ProtocolError, match="not the name of a release"):
        decode_message(*encode_message(request))
