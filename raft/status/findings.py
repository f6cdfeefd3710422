"""Findings: the problems that a server or a tool has detected, as records.

Programs decide by a finding's kind and servers, and never by its wording.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum, auto
from typing import Any

from raft.types import ServerID, sendable_text

# Follows advice to run `raft add`. A host that gets a vote and is then deleted can cost the quorum.
NONVOTER_ADVICE = "Add `--nonvoter` for a host that is not to vote."


class Kind(StrEnum):
    """The category of a finding. Scripts rely on these values, which the API reference shows:

    - `no_leader`: this host knows no leader.
    - `no_majority`: too few voters are left to elect a leader.
    - `no_spare`: one more failure would stop the cluster. Usually the headline says so instead.
    - `elections`: leaders keep changing.
    - `slow_commits`: writes are slow, or do not commit.
    - `unreachable`: a server does not answer the leader.
    - `refusing`: a server answers with errors.
    - `connection`: running servers cannot open new connections to each other. Each voter checks
      that every ten seconds, if its transport has `check_peer`.
    - `lagging`: a server lacks many entries.
    - `not_a_member`: this server is not in the cluster.
    - `members`: `MEMBERS` or an address is wrong.
    - `stray_server`: a removed or replaced server still runs.
    - `second_cluster`: a server belongs to another cluster.
    - `held_change`: a change of membership waits.
    - `lost_writes`: a leader lacked committed entries.
    - `lost_data`: a server came back with an empty or older folder.
    - `disk_failed`, `disk_full`, `disk_slow`, `log_damaged`: a server's storage has that problem.
    - `backup_overdue`: a backup is due.
    - `diverged`: the servers' states differ.
    - `changed_results`: a replay has given other results.
    - `halted`: a state machine has halted its node.
    - `stuck`: a state machine does not return.
    - `backlog`: a state machine cannot keep up, or sheds load.
    - `snapshot_failed`, `restore_failed`, `migration_failed`: that step has failed.
    - `wrong_code`: a server's code cannot apply the log.
    - `switch_blocked`: a change of release waits or has failed.
    - `functions`: durable functions wait for a worker, a key or other code.
    - `stopped`: a node does not run.
    - `crash_loop`: a node has crashed three times in 30 minutes.
    - `paused`: a node was paused in the last ten minutes.
    - `not_ready`: a start takes long.
    - `no_clients`: a node refuses clients.
    - `no_descriptors`: a node's process cannot open files.
    - `clock`: a clock is more than 5 s off.
    - `certificate`: a certificate needs replacing.
    - `settings`: settings are unsafe, or differ between servers.
    - `other`: the text comes from your own transport, or your subclass of `Raft`.
    - `deployment`, `standby`, `transfer`, `forecast`: these four are not faults.
    """

    NO_LEADER = auto()
    NO_MAJORITY = auto()
    NO_SPARE = auto()
    ELECTIONS = auto()
    SLOW_COMMITS = auto()
    UNREACHABLE = auto()
    REFUSING = auto()
    CONNECTION = auto()
    LAGGING = auto()
    NOT_A_MEMBER = auto()
    MEMBERS = auto()
    STRAY_SERVER = auto()
    SECOND_CLUSTER = auto()
    HELD_CHANGE = auto()
    LOST_WRITES = auto()
    LOST_DATA = auto()
    DISK_FAILED = auto()
    DISK_FULL = auto()
    DISK_SLOW = auto()
    LOG_DAMAGED = auto()
    BACKUP_OVERDUE = auto()
    DIVERGED = auto()
    CHANGED_RESULTS = auto()
    HALTED = auto()
    STUCK = auto()
    BACKLOG = auto()
    SNAPSHOT_FAILED = auto()
    RESTORE_FAILED = auto()
    MIGRATION_FAILED = auto()
    WRONG_CODE = auto()
    SWITCH_BLOCKED = auto()
    FUNCTIONS = auto()
    STOPPED = auto()
    CRASH_LOOP = auto()
    PAUSED = auto()
    NOT_READY = auto()
    NO_CLIENTS = auto()
    NO_DESCRIPTORS = auto()
    CLOCK = auto()
    CERTIFICATE = auto()
    SETTINGS = auto()
    OTHER = auto()
    DEPLOYMENT = auto()
    STANDBY = auto()
    TRANSFER = auto()
    FORECAST = auto()


_NO_FAULTS = (Kind.DEPLOYMENT, Kind.STANDBY, Kind.TRANSFER, Kind.FORECAST)


@dataclass(frozen=True)
class Finding:
    """One problem, with the steps that fix it."""

    kind: str  # a `Kind`, unless it comes from a later version
    summary: str
    steps: Sequence[str] = ()
    # The servers that have the problem, which the summary then names. Empty means the cluster as a
    # whole. None means the reporter, which the summary calls "this server".
    servers: Sequence[ServerID] | None = None
    cause: str = ""  # findings with the same cause are shown as one; by default it is the summary
    text: str = ""  # the item of `Raft.explain`, if that is not the summary followed by the steps
    reporter: ServerID = ""

    def __str__(self) -> str:
        return self.text or " ".join([self.summary, *self.steps])

    @property
    def is_fault(self) -> bool:
        """False for a forecast, and for the stages of a normal deployment."""
        return self.kind not in _NO_FAULTS

    def affected(self) -> Sequence[ServerID]:
        """Return the servers that have the problem."""
        return [self.reporter] if self.servers is None else self.servers

    def reported_by(self, server_id: ServerID) -> Finding:
        """Return the finding with its reporter, unless it has one."""
        return self if self.reporter else replace(self, reporter=server_id)

    def to_fields(self) -> dict[str, Any]:
        """Return the finding as plain data, for another process."""
        return vars(self) | {"kind": str(self.kind)}

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> Finding:
        """Reverse `to_fields`, and ignore the fields of later versions."""
        return cls(**{name: fields[name] for name in cls.__annotations__ if name in fields})

    def sanitized(self) -> Finding:
        """Return a copy for or from a peer: with bounded, printable texts, and no reporter."""

        def clean(*texts: object) -> list[str]:
            return [sendable_text(" ".join(str(each).split())) for each in texts]

        kind, summary, cause, text = clean(self.kind, self.summary, self.cause, self.text)
        servers = None if self.servers is None else clean(*self.servers)
        return Finding(kind, summary, clean(*self.steps), servers, cause, text)


def problem_texts(findings: Iterable[Finding]) -> list[str]:
    """Return findings as `Raft.explain` does. All those of one peer share a text."""
    return list(dict.fromkeys(str(each) for each in findings if each.kind != Kind.FORECAST))
