"""The futures of `RaftClient.apply`, `barrier` and `read_barrier`."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable
from concurrent import futures
from typing import Any

from raft.compat.texts import is_unknown_method
from raft.encoding.results import Raised, decode_answer, undecodable_result
from raft.errors import ForkedProcessError, NotAppliedError, ProtocolError
from raft.futures import STANDALONE, IndexFuture
from raft.runtime import THREADS, start_thread
from raft.util.lockfree import CombiningQueue, WakeChain, drain


class ClientFutureHost:
    """The `FutureHost` of the futures that one client returns in one process.

    Callbacks run one after another on a separate thread, as they do on a node. On the thread that
    reads the connection, a callback that waits for another answer would wait forever.
    """

    gate = staticmethod(THREADS.gate)

    def __init__(self) -> None:
        self.wake_chain = WakeChain()
        self.pid = os.getpid()
        self._callbacks: CombiningQueue[Callable[[], None]] = CombiningQueue(THREADS, _run_all)

    def run_callback(self, callback: Callable[[], None]) -> None:
        self._callbacks.items.append(callback)
        try:
            start_thread("raft-client-events", self._callbacks.process)
        except RuntimeError:  # no thread can be started
            self._callbacks.process()

    def check_may_wait(self) -> None:
        if self.pid != os.getpid():
            raise ForkedProcessError(
                "cannot wait for this request in a forked process, because it was sent by"
                f" process {self.pid}. Wait for the result before you fork"
            )


def _run_all(callbacks: deque[Callable[[], None]]) -> None:
    for callback in drain(callbacks):
        STANDALONE.run_callback(callback)


def complete_from_reply(future: IndexFuture[Any], reply: futures.Future[Any]) -> None:
    """Complete the user's future from the node's reply: a log index and a packed outcome."""
    error = reply.exception(0)
    if isinstance(error, NotAppliedError) and is_unknown_method(error):
        error = NotAppliedError(f"{error}: upgrade the node, or use `call` and `query`")
    if error is not None:
        future.fail(error)
        return
    index, packed = reply.result(0)
    future.set_index(index)
    try:
        outcome = decode_answer(packed)
    except (ProtocolError, ValueError, TypeError) as unreadable:
        outcome = Raised(undecodable_result(unreadable))
    if isinstance(outcome, Raised):
        future.fail(outcome.error)
    else:
        future.respond(outcome)
