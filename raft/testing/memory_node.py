"""A stand-in for a node, which applies the commands of `raft.shared` in the calling thread."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

from raft.futures import Future
from raft.shared.client.connection import SharedConnection
from raft.shared.durable.result_poller import POLLER_THREAD_NAME
from raft.shared.fsm.commands import DeleteKeys, encode
from raft.testing.clock import SkippingFSM
from raft.types import Log, LogType

_WORKER_THREAD_PREFIX = "raft-worker"


class MemoryNode:
    """Offers the `call` and `query` of a node, without a log, a disk or threads. Thread-safe."""

    def __init__(self, make_progress: Callable[[], bool]) -> None:
        """Create an empty state.

        While a long poll of the creating thread is open, `make_progress` is called until it returns
        False, because nobody else would execute the run that the poll is waiting for. The thread
        that polls for async steps stands in for the creating thread.
        """
        self.fsm = SkippingFSM()
        self.fsm.use(self.fsm.newest)
        self._make_progress = make_progress
        self._thread = threading.current_thread()
        self._lock = threading.RLock()  # guards `fsm` and `_index`
        self._index = 0

    def call(self, command: bytes, timeout: float | None = None) -> Any:
        with self._lock:
            self._index += 1
            log = Log(self._index, 1, LogType.COMMAND, command, b"", time.time_ns())
            return self.fsm.apply(log)

    def query(self, question: bytes, timeout: float | None = None, **_: object) -> Any:
        with self._lock:
            result = self.fsm.query(question)
        if not isinstance(result, Future):
            return result
        thread = threading.current_thread()
        is_creator = thread is self._thread or thread.name == POLLER_THREAD_NAME
        while is_creator and not result.done() and self._make_progress():
            pass
        return result.result(timeout)

    def fire_next_timer(self) -> bool:
        """Wake the run whose timer is due first. Return False if no run has a timer."""
        with self._lock:
            if not self.fsm.runs_with_timers():
                return False
            self.fsm.shorten_waits(1 << 63)
            self.call(encode(DeleteKeys("", [], None)))  # any command fires the timers that are due
            return True

    @contextmanager
    def replace_all_nodes(self) -> Iterator[None]:
        """Send the requests of all connections here, except those of workers that are running."""
        original = vars(SharedConnection)["node"]

        def select_node(connection: SharedConnection) -> Any:
            is_worker = threading.current_thread().name.startswith(_WORKER_THREAD_PREFIX)
            return original.fget(connection) if is_worker else self

        with mock.patch.object(SharedConnection, "node", property(select_node)):
            yield
