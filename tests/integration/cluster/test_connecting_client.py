"""Test what the threads of a client do while its connection is being set up."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from raft.ipc.client_sessions import RESUME_SESSIONS
from raft.ipc.connection import ClientConnection
from raft.runtime import THREADS, Deadline
from raft.transport.stream import SocketStream

pytestmark = pytest.mark.real_time


class StallingStream(SocketStream):
    """Blocks while it sends the client's sessions, and records all other data."""

    def __init__(self, sock):
        super().__init__(sock, "node")
        self.stalled, self.released, self.sent = threading.Event(), threading.Event(), []

    def send(self, data, timeout):
        if RESUME_SESSIONS.encode() in data:
            self.stalled.set()
            self.released.wait(30)
        else:
            self.sent.append(data)


def test_no_caller_writes_to_the_stream_while_the_sessions_are_being_sent():
    near, far = socket.socketpair()
    stream = StallingStream(near)
    nodes = SimpleNamespace(is_local=True, dial=lambda _: stream)
    link = ClientConnection(nodes, SimpleNamespace(names=lambda: [b"session"]), lambda: None)
    with far, closing(link), ThreadPoolExecutor(1) as pool:
        link.ask_if_ready()
        assert stream.stalled.wait(10)

        pool.submit(link.request, Deadline(THREADS, 0.01), "stats").exception()
        overlapping = list(stream.sent)
        stream.released.set()

    assert overlapping == []
