"""Test that a client's stale queries wait for its new node until that has all its writes."""

from types import SimpleNamespace

import pytest

from raft.encoding.values import load_value
from raft.errors import NotLeaderError, ResultTimeoutError
from raft.ipc.connection import ClientConnection
from raft.runtime import THREADS, Deadline

NODES = SimpleNamespace(is_local=False)


class Move:
    """A connection that has served requests, and the one to which the client has moved."""

    def __init__(self):
        self.previous = ClientConnection(NODES, None, lambda: None)
        self.previous._stream, self.previous._is_leaving = object(), True
        self.use(self.previous.successor(NODES))
        self.error, self.consistent = None, []

    def use(self, connection):
        self.connection, connection._enqueue = connection, self.answer

    def answer(self, _, request, future):
        *_, is_consistent = load_value(request)
        self.consistent.append(is_consistent)
        if is_consistent and self.error:
            future.fail(self.error)
        else:
            future.respond(b"result")

    def query(self):
        return self.connection.request(Deadline(THREADS, 1.0), "query", b"", 1.0, False)


def test_stale_queries_wait_until_one_has_begun_after_the_previous_node_has_finished():
    move = Move()

    move.query()
    move.query()
    move.previous.is_open = False
    move.query()
    move.query()

    assert move.consistent == [True, True, True, False]


def test_a_connection_that_never_opened_passes_the_wait_on():
    move = Move()
    move.use(move.connection.successor(NODES))

    move.query()
    move.query()

    assert move.consistent == [True, True]


def test_a_query_that_times_out_does_not_end_the_wait():
    move = Move()
    move.previous.is_open, move.error = False, ResultTimeoutError("the node is catching up")

    for _ in range(2):
        with pytest.raises(ResultTimeoutError):
            move.query()

    assert move.consistent == [True, True]


def test_a_stale_query_needs_no_leader_after_a_move():
    move = Move()
    move.error = NotLeaderError()

    assert move.query() == b"result"
    assert move.consistent == [True, False]
