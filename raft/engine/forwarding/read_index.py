"""Linearizable reads on followers, using the read index protocol (thesis 6.4).

The leader returns its commit index once a quorum has confirmed its leadership. The local state
machine may be read as soon as it has applied that index.
"""

from collections import deque
from collections.abc import Callable

from raft.consensus.context import NodeContext
from raft.consensus.inbox_messages import ReadConfirmed
from raft.engine.forwarding.leader_client import LeaderClient
from raft.errors import NotLeaderError, RaftError, ShutdownNotAppliedError, describe_error
from raft.futures import IndexFuture
from raft.runtime import Deadline
from raft.util.lockfree import drain

# The timeout of a read that has no deadline, as a multiple of the election timeout.
_DEFAULT_READ_ELECTION_TIMEOUTS = 5
_RETRY_DELAY = 0.02  # seconds between attempts to get a read index from the leader


class FollowerReads:
    """Requests one read index from the leader for all waiting readers, on a dedicated thread."""

    def __init__(
        self,
        context: NodeContext,
        leader_client: LeaderClient,
        on_confirmed: Callable[[ReadConfirmed], None],
        needs_commits: Callable[[], bool] = bool,
    ) -> None:
        """While `needs_commits` is true, the leader is asked to announce each commit."""
        self._needs_commits = needs_commits
        self._runtime = runtime = context.runtime
        self._leader_client = leader_client
        self._default_timeout = _DEFAULT_READ_ELECTION_TIMEOUTS * context.config.election_timeout
        self._on_confirmed = on_confirmed
        self._readers: deque[tuple[Deadline, IndexFuture[int]]] = deque()
        self._wakeup = runtime.gate()
        self._stopped = False

    def add(self, future: IndexFuture[int], deadline: Deadline) -> None:
        """Complete `future` once the state machine is safe to read. Thread-safe.

        The future fails if no leader has provided a read index by `deadline`.
        """
        if deadline.at is None:
            deadline = Deadline(self._runtime, self._default_timeout)
        self._readers.append((deadline, future))
        self._wakeup.open()
        if self._stopped:
            self._fail_pending_reads()

    def wake(self) -> None:
        """Retry the waiting reads now, because a leader has been found or the node stands by."""
        self._wakeup.open()

    def stop(self) -> None:
        """Signal the read thread to exit, without waiting for it."""
        self._stopped = True
        self._wakeup.open()

    def run(self, on_idle: Callable[[], float | None] = lambda: None) -> None:
        """Run the read thread's main loop until `stop` is called.

        `on_idle` is called while no reader waits, and returns the seconds until it is due again.
        """
        while not self._stopped:
            # Collect the readers before sending the request. The read index in the response is not
            # valid for readers that arrive after the request was sent.
            readers = drain(self._readers)
            if not readers:
                delay = on_idle()
                if delay is None and self._needs_commits():
                    delay = self._leader_client.renew_subscription()
                self._wakeup.wait(delay)
            elif not self._request_read_index(readers):
                self._wakeup.wait(_RETRY_DELAY)
        self._fail_pending_reads()

    def _request_read_index(self, readers: list[tuple[Deadline, IndexFuture[int]]]) -> bool:
        """Request a read index for `readers`, and return True on success.

        On failure, fail the readers whose deadline has passed and requeue the others.
        """
        try:
            response = self._leader_client.read_index()
            index, refusal = response.index, response.reason
        except (RaftError, OSError) as error:
            index, refusal = 0, describe_error(error)
        if index:
            self._on_confirmed(ReadConfirmed(index, tuple(future for _, future in readers)))
            return True
        for deadline, future in readers:
            if deadline.is_over():
                future.fail(NotLeaderError(f"failed to get a read index from a leader: {refusal}"))
            else:
                self._readers.append((deadline, future))
        return False

    def _fail_pending_reads(self) -> None:
        for _, future in drain(self._readers):
            future.fail(ShutdownNotAppliedError("the node is shut down"))
