"""Reads on a server that does not lead (thesis 6.4): nothing older than the question is shown.

The leader says how far it has committed, once a quorum has confirmed that it leads. When this
server's own state machine has come that far, it may be read.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raft.engine.context import World
from raft.engine.forwarding.leader_client import Line
from raft.engine.inbox_messages import ReadConfirmed
from raft.errors import NotLeaderError, RaftError, ShutdownNotAppliedError, describe_error
from raft.futures import IndexFuture
from raft.runtime import Deadline
from raft.util.lockfree import take_out

_PATIENCE = 5  # election timeouts, of readers that have no timeout of their own
_PAUSE = 0.02  # seconds before the leader is asked again


class FollowerReads:
    """Asks the leader for all readers of one node that wait, on a thread of its own."""

    def __init__(self, world: World, line: Line, tell: Callable[[ReadConfirmed], None]) -> None:
        self._runtime = runtime = world.runtime
        self._line = line
        self._patience = _PATIENCE * world.config.election_timeout
        self._tell = tell
        self._readers: deque[tuple[Deadline, IndexFuture[int]]] = deque()
        self._news = runtime.gate()
        self._stopped = False

    def add(self, future: IndexFuture[int], deadline: Deadline) -> None:
        """Answer once the state machine may be read, or fail at the deadline; any thread."""
        if deadline.at is None:
            deadline = Deadline(self._runtime, self._patience)
        self._readers.append((deadline, future))
        self._news.open()
        if self._stopped:
            self._end()

    def stop(self) -> None:
        """End the thread soon."""
        self._stopped = True
        self._news.open()

    def run(self) -> None:
        """Run the loop of the thread."""
        while not self._stopped:
            readers = take_out(self._readers)  # first: who comes later is not confirmed by this
            if not readers:
                self._news.wait()
            elif not self._ask(readers):
                self._news.wait(_PAUSE)
        self._end()

    def _ask(self, readers: list[tuple[Deadline, IndexFuture[int]]]) -> bool:
        """Ask the leader; False if it has no answer, and some readers wait for the next try."""
        try:
            answer = self._line.read_index()
            index, refusal = answer.index, answer.reason
        except (RaftError, OSError) as error:
            index, refusal = 0, describe_error(error)
        if index:
            self._tell(ReadConfirmed(index, tuple(future for _, future in readers)))
            return True
        for deadline, future in readers:
            if deadline.is_over():
                future.fail(NotLeaderError(f"no leader can be asked what to read: {refusal}"))
            else:
                self._readers.append((deadline, future))
        return False

    def _end(self) -> None:
        for _, future in take_out(self._readers):
            future.fail(ShutdownNotAppliedError("the node is shut down"))
