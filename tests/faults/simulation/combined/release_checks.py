"""Checks which releases the cluster opens, and what they do to the state.

Releases differ in what their snapshots hold. Each stores a detail with its commands that earlier
code does not know, so the `restore` of earlier code erases it. That is the price of a rollback that
a majority has asked for. Any other erasure loses data. Guests erase nothing.

The checks use the entries on the disks and the programs that really ran, not the servers' reports.
"""

import math
from collections import defaultdict

from raft.engine.releases.labels import SEALED, parse_release_entry
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import code_of
from raft.testing.simulation.runtime import SimRuntime
from raft.types import Configuration, Log, ServerID
from tests.faults.simulation.campaign.releases import code_of_release

_ERASED = b" erased"


def _is_erased(log: Log) -> bool:
    return log.extensions.endswith(_ERASED)


def _erase_later_details(code: int, logs: list[Log]) -> list[Log]:
    return [
        log._replace(extensions=log.extensions + _ERASED)
        if code_of(log) > code and not _is_erased(log)
        else log
        for log in logs
    ]


class ReleaseChecks:
    """Observes a cluster after each step, and reports violations to its invariants."""

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster = cluster
        self._ran_at: dict[tuple[ServerID, str], float] = {}  # the latest step under each release
        self._elected_at: dict[int, float] = {}  # by term
        self._configurations: dict[int, dict[int, Configuration]] = defaultdict(dict)  # by term
        self._seen: set[tuple[int, int]] = set()  # index and term of each stored entry
        self._uncommitted: list[Log] = []  # entries that open or seal a release
        self._committed: dict[int, Log] = {}  # the same, by index
        self._check_others, cluster.scheduler.on_step = cluster.scheduler.on_step, self._on_step
        if not cluster.has_guests:
            cluster.convert_state, cluster.on_apply = _erase_later_details, self._check_details

    def _on_step(self, process: SimRuntime) -> None:
        server, now = self._cluster.servers.get(process.name), self._cluster.scheduler.now
        if server is not None and server.node is not None:
            core = server.node._core
            self._ran_at[server.id, server.program.release] = now
            if core.leadership is not None:
                term, members = core.leadership.term, core.membership
                self._elected_at.setdefault(term, now)
                self._configurations[term][members.latest_index] = members.latest
            self._read_new_entries(server)
            if self._uncommitted:
                self._record_commits(server)
        self._check_others(process)

    def _read_new_entries(self, server: SimServer) -> None:
        for log in reversed(server.disk.content.logs.values()):
            if (log.index, log.term) in self._seen:
                break
            self._seen.add((log.index, log.term))
            if labels := parse_release_entry(log):
                self._uncommitted.append(log)
                self._cluster.scheduler.note(f"entry {log.index}/{log.term} has labels {labels}")
                if labels[0] != SEALED:
                    self._check_majority(log, labels[0])

    def _record_commits(self, server: SimServer) -> None:
        state = server.node._core.state
        for log in [each for each in self._uncommitted if each.index <= state.commit_index]:
            is_author = server.last_leader_term == state.term == log.term  # its disk may be late
            if is_author or server.disk.content.logs.get(log.index) == log:
                self._uncommitted.remove(log)
                self._committed[log.index] = log

    def _check_majority(self, opening: Log, release: str) -> None:
        """Check that the sealed release reopens, or one that a majority has run in this term."""
        earlier = [index for index in self._committed if index < opening.index]
        if earlier and parse_release_entry(self._committed[max(earlier)]) == (SEALED, release):
            return
        known, since = self._configurations[opening.term], self._elected_at[opening.term]
        members = known[max(index for index in known if index < opening.index)]
        voters = [each.id for each in members.voters()]
        running = [i for i in voters if self._ran_at.get((i, release), -math.inf) >= since]
        if len(running) < members.quorum():
            self._cluster.invariants.fail(
                f"minority: entry {opening.index} opens {release!r}, which only {running} of"
                f" {voters} have run"
            )

    def _check_details(self, server: SimServer, command: Log) -> None:
        """Check that a state lacks exactly the details that the opened releases have erased."""
        oracle = self._cluster.oracle
        if server.fsm is None or not oracle.has_right_code(command):
            return  # a new server replays commands from before the first release, and discards them
        opened = [
            (index, code_of_release(label) if label else oracle.leader_codes[log.term])
            for index, log in self._committed.items()
            if index < command.index and (label := parse_release_entry(log)[0]) != SEALED
        ]
        restored_at = oracle._restore_indexes[server.fsm.mark]
        for log in server.fsm.logs():
            own = code_of(log)
            is_rolled_back = any(index > log.index and code < own for index, code in opened)
            if log.index > restored_at and _is_erased(log) != is_rolled_back:
                self._cluster.invariants.fail(
                    f"oracle: {server} applies {command.index} to a state that"
                    f" {'still has' if is_rolled_back else 'has lost'} the detail of {log.index}"
                )
                return
