"""Helpers for the tests of clients whose node is busy, or which move to another."""

import threading
from contextlib import contextmanager

from raft import RaftClient
from raft.shared import SharedMachine
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT

SECRET = b"s" * 32


class Machine(SharedMachine):
    def __init__(self) -> None:
        self.application = RecordingFSM()
        self.application.query = len
        super().__init__(self.application)


@contextmanager
def blocked(machine, method, monkeypatch):
    """Make a method of the machine wait until the block ends. Yield an event that it has begun."""
    has_begun, may_end, original = threading.Event(), threading.Event(), getattr(machine, method)

    def wait_and_run(*arguments):
        has_begun.set()
        may_end.wait(WAIT_TIMEOUT)
        return original(*arguments)

    monkeypatch.setattr(machine, method, wait_and_run)
    try:
        yield has_begun
    finally:
        may_end.set()


def node_of(client: RaftClient) -> str:
    return client.stats()["server_id"]
