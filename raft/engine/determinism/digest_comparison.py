"""Names the servers whose digests differ at a check. `result_checks.py` has the protocol.

A nondeterministic state machine, such as one that reads a clock or iterates over a set, reaches a
different state on each server. Raft itself cannot detect that, because the logs are identical.
"""

from collections import Counter
from collections.abc import Callable

from raft.codec import dumps
from raft.engine.determinism.result_checks import CHECK, COMPARISON, Answer, ResultReport
from raft.engine.determinism.state_hash import PENDING, UNAVAILABLE, is_of_digest
from raft.engine.services import Services
from raft.engine.versions.tracker import advertised_versions
from raft.errors import FSMError
from raft.futures import ApplyFuture
from raft.metrics import count_later
from raft.observer import ReplicaDivergedObservation
from raft.runtime import Deadline
from raft.status.machine_status import WithStatus
from raft.types import NO_INDEX, LogType, ReplicaComparison, ServerID

_POLL_INTERVAL = 0.05  # seconds between looks at the reports
_DOWN_TIMEOUT = 10.0  # seconds for which a caller waits for a server that does not respond

REPAIR_ADVICE = (
    "Find out whose state is right, which need not be the majority's.",
    "Pause the writes, and run `raft backup right.raft` on that host. If it is outvoted, copy its"
    " before-switch/outvoted-*.raft instead.",
    "Then deploy correct code on all hosts, and run `raft restore right.raft`.",
)

Submit = Callable[[LogType, bytes, bytes, float | None], ApplyFuture]
Reports = dict[ServerID, ResultReport]


def read_reports(core: Services) -> Reports:
    """Return the latest report of each server that has one. Only a leader has those of peers."""
    reports = {i: ResultReport.decode(each.results) for i, each in core.peer_reports().items()}
    reports[core.local_id] = core.fsm.checks.report()
    return {i: each for i, each in reports.items() if each is not None}


def find_idle(core: Services) -> set[ServerID]:
    """Return the peers that apply no entries, and so answer no check."""
    return {i for i, each in core.peer_releases().items() if not each.can_apply()}


def find_incomparable(core: Services) -> set[ServerID]:
    """Return the peers that run another version of a dataclass.

    Its digest covers the fields, so a version that adds one has another digest for the same data.
    """
    if not isinstance(core.fsm_layers[-1], WithStatus):
        return set()
    own = advertised_versions(core.report.program).own
    return {
        i for i, each in core.peer_reports().items() if advertised_versions(each.program).own != own
    }


def compare_digests(core: Services, answer: Answer | None) -> ReplicaComparison:
    """Add the new reports to `answer.states`, and return the outcome so far. For any thread.

    A restart of a peer does not repair its state, so its digest counts until it has a new disk.
    """
    members = [each.id for each in core.state.published().configuration.servers]
    if answer is None:
        return ReplicaComparison(NO_INDEX, (), tuple(members))
    # Read the headers first, so that the report of an old disk is not attributed to a new one.
    headers = core.header, *core.peer_headers()
    reports, incomparable = read_reports(core), find_incomparable(core)
    for header in headers:
        server_id, report = header.id, reports.get(header.id)
        if report and report.answered == answer.check and report.state != PENDING:
            answer.states[server_id] = UNAVAILABLE if server_id in incomparable else report.state
            answer.disks[server_id] = header.incarnation
        elif header.incarnation not in ("", answer.disks.get(server_id)):
            answer.states.pop(server_id, None)
    states = {i: answer.states.get(i, UNAVAILABLE) for i in members}
    digests = {i: state for i, state in states.items() if is_of_digest(state)}
    counts = Counter(digests.values())
    most_common = [digest for digest in counts if counts[digest] == max(counts.values())]
    # If several digests tie for most common, none can be trusted, so all servers differ.
    different = tuple(i for i, digest in digests.items() if [digest] != most_common)
    return ReplicaComparison(answer.check, different, tuple(i for i in states if i not in digests))


def compare_replicas(core: Services, submit: Submit, timeout: float | None) -> ReplicaComparison:
    """Append a check, and block until all servers have answered or are down, or until `timeout`."""
    checks, deadline = core.fsm.checks, Deadline(core.runtime, timeout)
    if not checks.hasher.has_digest:
        raise FSMError(
            "the state machine has no method that can be called as digest(): see raft.ComparableFSM"
        )
    barrier = submit(LogType.BARRIER, dumps(COMPARISON), CHECK, deadline.remaining())
    barrier.result(deadline.remaining())
    found, patience = compare_digests(core, None), Deadline(core.runtime, _DOWN_TIMEOUT)
    # The servers report only their answer to the latest check, which may be a later one.
    while (answer := checks.answer) is not None:
        found = compare_digests(core, answer)
        awaited = {i for i in found.silent if i not in answer.states} - find_idle(core)
        if patience.is_over():
            alive = [p.id for p in core.peers() if (p.last_contact or 0.0) < _DOWN_TIMEOUT]
            awaited &= {core.local_id, *alive} if core.leadership is not None else set()
        if not awaited or deadline.is_over() or core.main_exited.wait(_POLL_INTERVAL):
            break
    report_comparison(core, found)
    return found


def report_comparison(core: Services, found: ReplicaComparison) -> None:
    """Log and count the servers that differ, and tell the observers."""
    if found.silent:
        silent = ",".join(found.silent)
        core.logger.info("replica comparison is incomplete index=%d silent=%s", found.index, silent)
    for server_id in found.different:
        count_later(core.metrics, "raft.replica.diverged", peer_id=server_id)
        core.emit(ReplicaDivergedObservation(server_id, found.index))
        core.logger.error(
            "the state machine of %s differs from the others, at entry %d or before: commands must"
            " be deterministic. %s",
            server_id,
            found.index,
            " ".join(REPAIR_ADVICE),
        )
