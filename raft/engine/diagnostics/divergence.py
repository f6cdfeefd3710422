"""Compares the state digests of all servers, periodically and for `Raft.compare_replicas`.

A nondeterministic state machine, such as one that reads a clock or iterates over a set, reaches a
different state on each server. Raft itself cannot detect that, because the logs are identical.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from raft.engine.core import Core
from raft.engine.fsm.divergence import DIGEST_REQUEST, is_digest
from raft.errors import FSMError, RaftError
from raft.futures import ApplyFuture
from raft.metrics import count_later
from raft.observer import ReplicaDivergedObservation
from raft.runtime import Deadline
from raft.types import LogType, RaftState, ReplicaComparison, ServerID

_POLL_INTERVAL = 0.05  # seconds between checks for the peers' digests
_COMPARE_TIMEOUT = 30.0  # timeout of a periodic comparison, in seconds

Submit = Callable[[LogType, bytes, bytes, float | None], ApplyFuture]


def find_diverged(core: Core, index: int) -> tuple[list[ServerID], list[ServerID]]:
    """Return the servers whose digest at `index` differs, and those that have not reported one."""
    reports = {core.local_id: core.header.digest} | {p.id: p.digest for p in core.peers()}
    digests = {
        i: digest for i, (at, digest) in reports.items() if at == index and is_digest(digest)
    }
    counts = Counter(digests.values())
    most_common = [digest for digest in counts if counts[digest] == max(counts.values())]
    # If several digests tie for most common, none can be trusted, so every server counts as
    # diverged.
    diverged = [server_id for server_id, digest in digests.items() if [digest] != most_common]
    return diverged, [server_id for server_id in reports if server_id not in digests]


class ReplicaComparer:
    """Compares the replicas' digests. Thread-safe; comparisons may run concurrently."""

    def __init__(self, core: Core, submit: Submit, has_digest: bool) -> None:
        self._core = core
        self._submit = submit
        self._has_digest = has_digest

    def is_enabled(self) -> bool:
        """Return True if periodic comparison is enabled, and therefore needs a thread."""
        return self._has_digest and self._core.config.compare_interval > 0.0

    def run(self) -> None:
        """Run the loop that compares the replicas every `Config.compare_interval` while leading."""
        core = self._core
        while not core.main_exited.wait(core.config.compare_interval):
            if core.state.role is RaftState.LEADER:
                try:
                    self.compare(_COMPARE_TIMEOUT)
                except (RaftError, TimeoutError) as error:
                    core.logger.info("failed to compare replicas error=%s", error)

    def compare(self, timeout: float | None) -> ReplicaComparison:
        """Request a digest from every server at the same index, and return which ones differ.

        Blocks until all servers have reported or `timeout` expires. Raises `FSMError` if the state
        machine has no `digest` method.
        """
        core, deadline = self._core, Deadline(self._core.runtime, timeout)
        if not self._has_digest:
            raise FSMError(
                "the state machine has no method that can be called as digest(): see"
                " raft.ComparableFSM"
            )
        barrier = self._submit(LogType.BARRIER, b"", DIGEST_REQUEST, deadline.remaining())
        barrier.result(deadline.remaining())
        index = barrier.index()
        diverged, silent = find_diverged(core, index)
        while silent and not deadline.is_over() and not core.main_exited.wait(_POLL_INTERVAL):
            diverged, silent = find_diverged(core, index)
        for server_id in diverged:
            self._report(server_id, index, is_alone=len(diverged) == 1)
        return ReplicaComparison(index, tuple(diverged), tuple(silent))

    def _report(self, server_id: ServerID, index: int, *, is_alone: bool) -> None:
        core = self._core
        count_later(core.metrics, "raft.replica.diverged", peer_id=server_id)
        core.emit(ReplicaDivergedObservation(server_id, index))
        core.logger.error(
            "the state machine of %s differs from the others, at entry %d or before: commands must"
            " be deterministic. Fix the state machine. %s",
            server_id,
            index,
            "Then remove that server, move its data directory aside, and add it again"
            if is_alone
            else "Other servers differ too: find out which state is correct before you remove any",
        )
