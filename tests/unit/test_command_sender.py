"""Test that a client's `apply` keeps its promises wherever its threads switch."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest

from raft.ipc import command_sender
from raft.ipc.client_futures import ClientFutureHost
from raft.ipc.command_sender import CommandSender
from raft.ipc.connection import NotServedError
from raft.runtime import THREADS, Deadline, LazyThread


class FakeLink:
    """A connection that records its commands, and answers none."""

    def __init__(self):
        self.sent, self.replies, self.is_leaving = [], [], False

    def is_connected(self):
        return True

    def is_usable(self):
        return not self.is_leaving

    def connect(self, deadline):
        pass

    wait_for_capacity = connect

    def submit_now(self, reply, method, data, *arguments):
        self.sent.append(data)
        self.replies.append(reply)
        return len(self.sent)

    def cancel(self, number):
        pass


class FakeClient:
    """A client without a session. The test plays the part of its sender's threads."""

    _is_closed = False

    def __init__(self):
        self._connection, self.sender = FakeLink(), CommandSender(ClientFutureHost())
        self.send_waiting = self.sender._send_waiting

    def _usable_connection(self):
        return self._connection

    def _with_connection(self, deadline, send):
        return send(self._connection)

    def _knows_session(self):
        return False

    def _begin_session(self, deadline):
        return None

    def apply(self, data, within=None):
        return self.sender.apply(self, data, "", Deadline(THREADS, within), Deadline(THREADS, None))

    def sent_after_a_move(self):
        """Move to another node, and return what it gets after a further call of `apply`."""
        self._connection.is_leaving, self._connection = True, FakeLink()
        self.apply(b"after the move")
        self.send_waiting()
        return self._connection.sent


@pytest.fixture
def new_client(monkeypatch):
    monkeypatch.setattr(LazyThread, "start", lambda _: None)
    clients = []

    def create():
        clients.append(FakeClient())
        return clients[-1]

    yield create
    for client in clients:
        for future in client.sender._pending:
            future.respond(None)


@contextmanager
def paused(work, lines, function=None):
    """Run `work` on another thread, and the block after so many lines of the sender or a function.

    Yield its `result` function, and `was_done`, which is True if it had fewer lines.
    """
    has_paused, may_resume, counter = threading.Event(), threading.Event(), count()

    def trace(frame, event, _):
        code = frame.f_code
        if code.co_filename != command_sender.__file__ or function not in (None, code.co_name):
            return None
        if event == "line" and next(counter) == lines:
            has_paused.set()
            may_resume.wait()
        return trace

    with ThreadPoolExecutor(1, initializer=sys.settrace, initargs=(trace,)) as pool:
        future = pool.submit(work)
        future.add_done_callback(lambda _: has_paused.set())
        has_paused.wait()
        try:
            yield SimpleNamespace(was_done=future.done(), result=future.result)
        finally:
            may_resume.set()
    future.result()


def test_a_command_does_not_pass_one_that_the_background_thread_is_sending(new_client):
    for lines in count():
        client = new_client()
        client.apply(b"first")
        with paused(client.send_waiting, lines) as background:
            client.apply(b"second")
        client.send_waiting()

        assert client._connection.sent == [b"first", b"second"]
        if background.was_done:
            break


def test_a_command_that_was_handed_over_is_not_passed_on_another_node(new_client):
    for lines in count():
        client = new_client()
        with paused(partial(client.apply, b"first"), lines) as caller:
            client.send_waiting()
        client.send_waiting()

        assert client._connection.sent == [b"first"]
        assert client.sent_after_a_move() == []
        if caller.was_done:
            break


def test_a_command_that_was_handed_over_and_sent_is_not_reported_as_unsent(new_client):
    for lines in count():
        client = new_client()
        with paused(partial(client.apply, b"first", within=3600), lines) as caller:
            client.send_waiting()
        client.send_waiting()
        future = caller.result()
        client.sender._expire(future)

        assert client._connection.sent == [b"first"]
        assert not future.done()  # only the node knows its outcome
        if caller.was_done:
            break


@pytest.mark.slow
def test_a_command_that_was_sent_again_is_not_passed_on_another_node(new_client):
    for reader_lines in count():
        for background_lines in count():
            client = new_client()
            client.apply(b"first")
            client.send_waiting()
            client.apply(b"work for the background thread", within=3600)
            refuse = partial(client._connection.replies[0].fail, NotServedError("refused"))
            with ExitStack() as reading:
                with paused(client.send_waiting, background_lines, "_send_waiting") as background:
                    reader = reading.enter_context(paused(refuse, reader_lines, "_on_error"))
                client.send_waiting()
            client.send_waiting()

            assert client._connection.sent.count(b"first") == 2
            assert client.sent_after_a_move() == []
            if background.was_done:
                break
        if reader.was_done:
            break
