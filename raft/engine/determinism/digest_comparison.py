"""Compares the state digests of all servers, periodically and for `Raft.compare_replicas`.

A nondeterministic state machine, such as one that reads a clock or iterates over a set, reaches a
different state on each server. Raft itself cannot detect that, because the logs are identical.
"""

from collections import Counter
from collections.abc import Callable

from raft.engine.determinism.digests import DIGEST_REQUEST
from raft.engine.releases.labels import ReleaseReport
from raft.engine.services import Services
from raft.engine.versions.tracker import advertised_versions
from raft.errors import FSMError, RaftError
from raft.futures import ApplyFuture
from raft.metrics import count_later
from raft.observer import ReplicaDivergedObservation
from raft.runtime import Deadline
from raft.status.machine_status import WithStatus, status_of
from raft.types import LogType, RaftState, ReplicaComparison, ServerID

_POLL_INTERVAL = 0.05  # seconds between checks for the peers' digests
_MIGRATION_POLL = 5.0  # seconds between checks whether a dataclass has run a migration
_COMPARE_TIMEOUT = 30.0  # timeout of a periodic comparison, in seconds
# A large state takes longer to digest. A periodic comparison therefore waits up to this many
# seconds for the leader's own digest, and allows the other servers a multiple of the time it took.
_SLOW_DIGEST_TIMEOUT = 600.0
_SLOW_PEER_FACTOR = 3
_DOWN_TIMEOUT = 10.0  # seconds for which a comparison waits for a server that does not respond

REPAIR_ADVICE = (
    "Find out whose state is right, which need not be the majority's.",
    "Pause the writes, and run `raft backup right.raft` on that host. If it is outvoted, copy its"
    " before-switch/outvoted-*.raft instead.",
    "Then deploy correct code on all hosts, and run `raft restore right.raft`.",
)

Submit = Callable[[LogType, bytes, bytes, float | None], ApplyFuture]


def find_incomparable(core: Services) -> set[ServerID]:
    """Return the peers that run another version of a dataclass.

    Its digest covers the fields, so a version that adds one has another digest for the same data.
    """
    if not isinstance(core.fsm_layers[-1], WithStatus):
        return set()
    own = advertised_versions(core.header).own
    return {each.id for each in core.peer_headers() if advertised_versions(each).own != own}


def find_diverged(
    core: Services, index: int, digests: dict[ServerID, bytes] | None = None
) -> tuple[list[ServerID], list[ServerID]]:
    """Return the servers whose digest at `index` differs, and those that have not reported one.

    `digests` holds the digests that earlier calls for this index found, and is updated. A server
    reports only its latest digest, which may be replaced while a slower server is still working.
    """
    reports = {core.local_id: core.header.digest} | {p.id: p.digest for p in core.peers()}
    digests = {} if digests is None else digests
    incomparable = find_incomparable(core)
    for server_id, (at, digest) in reports.items():
        if at == index and server_id not in incomparable:
            digests[server_id] = digest
    counts = Counter(digests.values())
    most_common = [digest for digest in counts if counts[digest] == max(counts.values())]
    # If several digests tie for most common, none can be trusted, so every server counts as
    # diverged.
    diverged = [server_id for server_id, digest in digests.items() if [digest] != most_common]
    return diverged, [server_id for server_id in reports if server_id not in digests]


class ReplicaComparer:
    """Compares the replicas' digests. Thread-safe; comparisons may run concurrently."""

    def __init__(self, core: Services, submit: Submit, has_digest: bool) -> None:
        self._core = core
        self._submit = submit
        self._has_digest = has_digest

    def is_enabled(self) -> bool:
        """Return True if periodic comparison is enabled, and therefore needs a thread."""
        return self._has_digest and self._core.config.compare_interval > 0.0

    def run(self) -> None:
        """While leading, compare every `Config.compare_interval`, and soon after a migration.

        A rehearsal runs in one process, so it cannot notice that a migration iterates over a set.
        """
        core = self._core
        compared, interval = None, core.config.compare_interval
        began = core.runtime.monotonic()
        is_dataclass = isinstance(core.fsm_layers[-1], WithStatus)
        while not core.main_exited.wait(
            min(interval, _MIGRATION_POLL) if is_dataclass else interval
        ):
            status = status_of(core.fsm_layers[-1])
            migrated, now = status.migrated, core.runtime.monotonic()
            is_due = now >= began + status.comparison_interval(interval) or not is_dataclass
            if is_due:
                began = now
            is_new = bool(migrated) and migrated is not compared and not core.is_alone()
            is_wasted = status.is_digest_slow and core.is_alone()
            is_wanted = (is_due and not is_wasted) or (is_new and not core.fsm.standby())
            if core.state.role is RaftState.LEADER and is_wanted:
                try:
                    self.compare(_COMPARE_TIMEOUT, extend=True)
                    compared = migrated
                except (RaftError, TimeoutError) as error:
                    core.logger.info("failed to compare replicas error=%s", error)

    def compare(self, timeout: float | None, *, extend: bool = False) -> ReplicaComparison:
        """Request a digest from every server at the same index, and return which ones differ.

        Blocks until all servers have reported or are down, or until `timeout` expires. With
        `extend`, waits longer if the leader's own digest is slow. Raises `FSMError` if the state
        machine has no `digest`.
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
        digests: dict[ServerID, bytes] = {}
        started_at, own_seconds = core.runtime.monotonic(), 0.0
        diverged, silent = find_diverged(core, index, digests)
        while silent:
            elapsed = core.runtime.monotonic() - started_at
            if core.local_id in silent:
                own_seconds = elapsed
            limit = (
                _SLOW_DIGEST_TIMEOUT if core.local_id in silent else _SLOW_PEER_FACTOR * own_seconds
            )
            is_extended = extend and elapsed < limit and core.state.role is RaftState.LEADER
            is_over = deadline.is_over() and not is_extended
            is_futile = elapsed > _DOWN_TIMEOUT and not self._may_respond(silent)
            standing_by = {
                i.id for i in core.peer_headers() if not ReleaseReport.decode(i.release).can_apply()
            }
            is_futile |= (standing_by | find_incomparable(core)).issuperset(silent)
            if is_over or is_futile or core.main_exited.wait(_POLL_INTERVAL):
                core.logger.info(
                    "replica comparison is incomplete index=%d silent=%s", index, ",".join(silent)
                )
                break
            diverged, silent = find_diverged(core, index, digests)
        for server_id in diverged:
            self._report(server_id, index)
        return ReplicaComparison(index, tuple(diverged), tuple(silent))

    def _may_respond(self, servers: list[ServerID]) -> bool:
        """Return True if one of `servers` may still be computing. Only a leader hears of peers."""
        core = self._core
        return core.state.role is RaftState.LEADER and (
            core.local_id in servers
            or any(
                p.id in servers and (p.last_contact or 0.0) < _DOWN_TIMEOUT for p in core.peers()
            )
        )

    def _report(self, server_id: ServerID, index: int) -> None:
        core = self._core
        count_later(core.metrics, "raft.replica.diverged", peer_id=server_id)
        core.emit(ReplicaDivergedObservation(server_id, index))
        core.logger.error(
            "the state machine of %s differs from the others, at entry %d or before: commands must"
            " be deterministic. %s",
            server_id,
            index,
            " ".join(REPAIR_ADVICE),
        )
