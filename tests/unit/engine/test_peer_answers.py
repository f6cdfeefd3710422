"""Test what a busy node does with a peer's answers, and what a peer answers."""

import pytest

from raft.encoding.results import decode_answer, dump_answer
from raft.engine.forwarding.relay import RESULT
from raft.errors import RPCTimeoutError
from raft.futures import REMOTE, Future
from raft.messages import AnswersRequest, AnswersResponse, AppendEntriesRequest
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedNode, entries, header


class Counter(RecordingFSM):
    def query(self, _):
        return len(self.commands())


@pytest.fixture
def node():
    """A follower that has applied entry 3, and has entry 4."""
    node = ScriptedNode(log=entries(2, terms=(1, 1, 1)), fsm=Counter())
    node.core.peer_answers._is_enabled = True
    commit(node, 3)
    return node


def commit(node, index):
    assert node.ask(AppendEntriesRequest(header("n2"), 1, 4, 1, (), index)).response.success


def ask_peer(node, applied):
    """Return a client's query, which the node has passed to a peer that is at entry `applied`."""
    answers, query = node.core.peer_answers, Future(REMOTE)
    answers.add_query(b"count", query)
    answer = b"0", RESULT + dump_answer(applied - 1)
    response = AnswersResponse(header("n2"), 1, applied, answers=(answer,))
    node.core.leader_client.ask_peer = lambda *_: response
    node.core.threads.spawn("answers", lambda: answers._ask(answers._peers()[0], {}))
    node.runtime.run()
    return query


def test_no_query_reads_an_earlier_state_than_a_peer_has_shown(node):
    node.core.state.set_commit_index(4)  # but the state machine has not got there
    assert decode_answer(ask_peer(node, applied=4)._answer) == 3

    node.core.fsm.queries.submit(b"count", query := Future())
    node.runtime.run()
    assert not query.done()

    node.core.fsm.commit(4)
    node.runtime.run()
    assert query.result(0) == 3


def test_an_answer_waits_until_this_node_knows_that_its_state_is_committed(node):
    query = ask_peer(node, applied=4)
    assert not query.done()

    commit(node, 4)
    node.runtime.advance(0.01)

    assert decode_answer(query._answer) == 3


def test_a_floor_never_falls(node):
    for applied in (3, 2):
        ask_peer(node, applied)

    assert node.core.fsm.queries.floor == 3


@pytest.mark.parametrize(("commit_index", "reported"), [(3, 3), (2, 0)])
def test_a_peer_does_not_vouch_for_a_state_beyond_its_commit_index(node, commit_index, reported):
    node.core.state.commit_index = commit_index
    request, response = AnswersRequest(header("n3"), queries=((b"0", b"count"),)), Future()

    node.core.fsm.queries.submit(
        lambda machine: node.core.peer_answers._read_answers(request, machine), response
    )
    node.runtime.run()

    assert response.result(0).index == reported


def test_a_query_that_has_timed_out_at_one_peer_is_not_passed_to_the_next(node):
    answers, asked, due_at = node.core.peer_answers, [], {}
    answers.add_query(b"count", Future(REMOTE))

    def time_out(peer, _):
        asked.append(peer.id)
        raise RPCTimeoutError("no answer")

    node.core.leader_client.ask_peer = time_out
    for peer in answers._peers():
        answers._ask(peer, due_at)

    assert len(asked) == 1


@pytest.mark.parametrize(("has_run", "first"), [(True, "n2"), (False, "n3")])
def test_a_query_of_unknown_cost_goes_to_a_follower_before_the_leader(node, has_run, first):
    if has_run:
        node.core.fsm.workload.record_query(b"count", 0.001)

    node.core.peer_answers.add_query(b"count", Future(REMOTE))

    assert node.core.peer_answers._peers()[0].id == first
