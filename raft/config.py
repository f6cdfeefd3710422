"""What can be set about a node, the reference's defaults, and the check of both.

Durations are seconds. A node takes a copy when it is made; changing the object later has no effect.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass, fields, replace

from raft.compat.pickles import has_grown
from raft.errors import InvalidConfigError
from raft.metrics import MetricsSink
from raft.observer import LatestValue
from raft.types import MOST_NAME_BYTES, PROTOCOL_VERSION, ServerID

KIB = 1024
MIB = 1024 * KIB

MAX_COMMAND_BYTES = 32 * MIB
"""No command may be larger: two of them must fit into one frame of the wire (64 MiB)."""

_SHORTEST_TIMEOUT = 0.005  # the original's floor for heartbeat, election, lease and snapshots
_SHORTEST_COMMIT_TIMEOUT = 0.001
_LONGEST_DURATION = 1e9  # seconds, 31 years; some platforms cannot wait much longer at once
_LONGEST_USUAL = 60.0  # seconds; a larger number was most likely meant as milliseconds
_MOST_APPEND_ENTRIES = 1024
_HIGHEST_PRIORITY = 1000


@dataclass(slots=True)
class Config:
    """The settings of one node. Durations are seconds, sizes are bytes.

    Only `local_id` must be set. Settings up to `no_legacy_telemetry` have the names of
    hashicorp/raft. They also have its defaults, except for `max_append_entries`: 512 here, and 64
    in Go.

    Attributes:
        local_id: The server's id: unique in the cluster, and the same after every restart.
        protocol_version: Only 3 is supported. Default 3.
        heartbeat_timeout: A follower that hears no leader for this long, or up to twice as long,
            starts an election. Default 1.0.
        election_timeout: A candidate waits this long for votes, or up to twice as long, before it
            tries again. At least `heartbeat_timeout`. Default 1.0.
        commit_timeout: Followers learn of a commit after this time at the latest. Default 0.05.
        max_append_entries: The most entries in one message. As many commands can wait for the
            leader. From 1 to 1024. Default 512.
        shutdown_on_remove: Whether a leader that is removed shuts down. Otherwise it becomes a
            follower, as one that is demoted does. Default True.
        trailing_logs: The number of entries that a snapshot leaves in the log, for followers that
            are slow. No more bytes stay than the snapshot has, or 32 MiB. Default 10240.
        snapshot_interval: The node checks this often, or up to half as often, whether a snapshot
            is due, and sooner if the log grows fast: after 64 to 128 MiB, or up to twice what the
            newest snapshot takes if that is more. Default 120.0.
        snapshot_threshold: A snapshot is due after this number of new entries, and in any case
            when they have 64 MiB and more bytes than the newest snapshot. Default 8192.
        leader_lease_timeout: A leader that does not hear a quorum for this long steps down. At
            most `heartbeat_timeout`. Default 0.5.
        no_snapshot_restore_on_start: Whether the state machine keeps its state itself, so that
            the newest snapshot is not restored at the start. Default False.
        restore_committed_logs: Whether the node applies the committed entries of its log before
            it starts. Needs a log store that tracks commits, such as `SQLiteStore`. Default
            False.
        pre_vote_disabled: Whether a candidate campaigns without asking first whether it could win
            (thesis 9.6). Default False.
        notify_ch: Gets True when this node becomes the leader, and False when it stops leading,
            as `Raft.leader_ch()` does. Default None.
        logger: Where the node logs to. None stands for the `raft` loggers. No thread of the node
            waits for a log handler, and an exception in one changes nothing. Default None.
        metrics: Where metrics go (docs/metrics.md); None for no metrics. The sink must not block.
            Default None.
        no_legacy_telemetry: Whether to leave out the metrics that have a peer's id in their name.
            Each of them also comes with a label instead. Default False.
        max_append_bytes: The most bytes of entries in one message. A larger entry has a message
            of its own. Default 1 MiB.
        max_command_bytes: The largest command that `Raft.apply` takes; at most 32 MiB. Default
            8 MiB.
        max_pending_bytes: `Raft.apply` waits while the commands without an answer have more bytes
            than this, or those that wait for the leader's own disk beyond `recent_log_bytes`.
            Default 64 MiB.
        max_inflight_appends: The most AppendEntries requests to one peer that have no answer yet.
            A peer that is more than 10 ms away gets more, unless this is 1. Default 2.
        recent_log_bytes: The newest entries of this size stay in memory, for sending and
            applying. Default 16 MiB.
        disk_stall_timeout: A leader steps down when one write to its disk takes longer. It hands
            leadership over when its state machine is late by more. Default 10.0.
        commit_stall_timeout: A leader steps down when it has entries to commit and none of them
            commits for this long, unless a voter that lacks them gets on. Their callers get an
            `OutcomeUnknownError`. Default 10.0.
        shutdown_timeout: `Raft.shutdown` takes this long at most. Default 10.0.
        snapshot_send_rate: The most bytes of a snapshot that go to one peer in a second; 0 for no
            limit. Default 0.
        priority: Leadership goes to the server with the highest one, once it has been well for ten
            election timeouts. From 0 to 1000. `Raft.reload_config` changes it. Default 0.
        compare_interval: The leader compares the state machines of all servers this often, if they
            have a method `digest`; 0 for never. See `Raft.compare_replicas`. Default 600.0.
        lease_reads: Whether this server promises its leader again and again to elect nobody else
            for `heartbeat_timeout`, 10 seconds at most. While a majority has promised that, the
            leader answers `Raft.read_barrier(lease=True)` without asking. Servers may differ in
            this. Clocks must not differ in speed by more than a fifth. After a pause of its virtual
            machine a leader may show an old state. Default False.
        fsm_halt_on: The exceptions of `FSM.apply` that halt the node. None stands for the list at
            `FSM.apply`. With `()` every exception is the result of its command: use that when one
            command halts every node. All nodes must have the same setting. Default None.
    """

    local_id: ServerID = ""
    protocol_version: int = PROTOCOL_VERSION
    heartbeat_timeout: float = 1.0
    election_timeout: float = 1.0
    commit_timeout: float = 0.05
    max_append_entries: int = 512
    shutdown_on_remove: bool = True
    trailing_logs: int = 10240
    snapshot_interval: float = 120.0
    snapshot_threshold: int = 8192
    leader_lease_timeout: float = 0.5
    no_snapshot_restore_on_start: bool = False
    restore_committed_logs: bool = False
    pre_vote_disabled: bool = False
    notify_ch: LatestValue | None = None
    logger: logging.Logger | None = None
    metrics: MetricsSink | None = None
    no_legacy_telemetry: bool = False

    max_append_bytes: int = 1 * MIB
    max_command_bytes: int = 8 * MIB
    max_pending_bytes: int = 64 * MIB
    max_inflight_appends: int = 2
    recent_log_bytes: int = 16 * MIB
    disk_stall_timeout: float = 10.0
    commit_stall_timeout: float = 10.0
    shutdown_timeout: float = 10.0
    snapshot_send_rate: int = 0
    priority: int = 0
    compare_interval: float = 600.0
    lease_reads: bool = False
    fsm_halt_on: tuple[type[BaseException], ...] | None = None


@has_grown
@dataclass(frozen=True, slots=True)
class ReloadableConfig:
    """The settings that `Raft.reload_config` can change while the node runs.

    `Raft.reload_config` takes all of them: begin with the result of `Raft.reloadable_config()` and
    use `dataclasses.replace` for what you want to change. `Config` has their meanings and units.
    """

    trailing_logs: int
    snapshot_interval: float
    snapshot_threshold: int
    heartbeat_timeout: float
    election_timeout: float
    priority: int = 0

    @classmethod
    def of(cls, config: Config) -> ReloadableConfig:
        """Return the current values of a configuration."""
        return cls(**{f.name: getattr(config, f.name) for f in fields(cls)})

    def overlay(self, config: Config) -> Config:
        """Return a copy of a configuration with these values."""
        return replace(config, **{f.name: getattr(self, f.name) for f in fields(self)})


def default_config() -> Config:
    """Return a configuration with the defaults; `local_id` is still to be set."""
    return Config()


def validate_config(config: Config) -> None:
    """Raise `InvalidConfigError` for the first field that has a wrong type or is out of range."""
    for check in (_wrong_types, _faults):
        for is_wrong, message in check(config):
            if is_wrong:
                raise InvalidConfigError(message)


def doubts(config: Config) -> list[str]:
    """Return what is allowed and most likely not meant: milliseconds where seconds are."""
    names = ("heartbeat_timeout", "election_timeout", "leader_lease_timeout", "commit_timeout")
    return long_durations({name: getattr(config, name) for name in names})


def long_durations(durations: Mapping[str, float]) -> list[str]:
    """Return what to say of timeouts above a minute, by their names."""
    return [
        f"{name} is {seconds:g} seconds, more than a minute: durations are seconds"
        for name, seconds in durations.items()
        if seconds > _LONGEST_USUAL
    ]


def _wrong_types(c: Config) -> list[tuple[bool, str]]:
    """Return the checks of types; of 1e4 entries, say, a thread would hear much later.

    They come first: a value that is not a number cannot be compared.
    """
    kinds: dict[str, tuple[type | tuple[type, ...], str]] = {
        "ServerID": (str, "a string"),
        "int": (int, "a whole number (int)"),
        "float": ((int, float), "a number"),
    }
    checks = []
    for each in fields(c):
        kind, what = kinds.get(str(each.type), (object, ""))
        value = getattr(c, each.name)
        checks.append((not isinstance(value, kind), f"{each.name} must be {what}: {value!r}"))
    return checks


def _faults(c: Config) -> list[tuple[bool, str]]:
    """Return the checks, in the original's order: (is wrong, what to do).

    A duration is asked whether it is right, not whether it is wrong: NaN is neither.
    """
    return [
        (
            c.protocol_version != PROTOCOL_VERSION,
            f"protocol_version {c.protocol_version} is not supported, only {PROTOCOL_VERSION}",
        ),
        (not c.local_id, "local_id cannot be empty: give every server an id of its own"),
        (
            not c.local_id.isprintable() or len(c.local_id.encode()) > MOST_NAME_BYTES,
            f"local_id must be printable and of {MOST_NAME_BYTES} bytes at most",
        ),
        *_too_short(c),
        (c.max_append_entries <= 0, "max_append_entries must be at least 1"),
        (
            c.max_append_entries > _MOST_APPEND_ENTRIES,
            f"max_append_entries is too large: at most {_MOST_APPEND_ENTRIES}",
        ),
        (
            not c.snapshot_interval >= _SHORTEST_TIMEOUT,
            f"snapshot_interval is too low: at least {_SHORTEST_TIMEOUT} s",
        ),
        (
            not c.leader_lease_timeout >= _SHORTEST_TIMEOUT,
            f"leader_lease_timeout is too low: at least {_SHORTEST_TIMEOUT} s",
        ),
        (
            c.leader_lease_timeout > c.heartbeat_timeout,
            f"leader_lease_timeout ({c.leader_lease_timeout} s) cannot be larger than"
            f" heartbeat_timeout ({c.heartbeat_timeout} s)",
        ),
        (
            c.election_timeout < c.heartbeat_timeout,
            f"election_timeout ({c.election_timeout} s) must be equal to or greater than"
            f" heartbeat_timeout ({c.heartbeat_timeout} s)",
        ),
        *_own_faults(c),
    ]


def _too_short(c: Config) -> list[tuple[bool, str]]:
    floors = (
        ("heartbeat_timeout", c.heartbeat_timeout, _SHORTEST_TIMEOUT),
        ("election_timeout", c.election_timeout, _SHORTEST_TIMEOUT),
        ("commit_timeout", c.commit_timeout, _SHORTEST_COMMIT_TIMEOUT),
    )
    return [
        (not value >= floor, f"{name} is too low: at least {floor} s")
        for name, value, floor in floors
    ]


def _too_long(c: Config) -> list[tuple[bool, str]]:
    durations = (
        ("heartbeat_timeout", c.heartbeat_timeout),
        ("election_timeout", c.election_timeout),
        ("commit_timeout", c.commit_timeout),
        ("snapshot_interval", c.snapshot_interval),
        ("leader_lease_timeout", c.leader_lease_timeout),
        ("disk_stall_timeout", c.disk_stall_timeout),
        ("commit_stall_timeout", c.commit_stall_timeout),
        ("shutdown_timeout", c.shutdown_timeout),
        ("compare_interval", c.compare_interval),
    )
    return [
        (value > _LONGEST_DURATION, f"{name} is too long: at most {_LONGEST_DURATION:.0f} s")
        for name, value in durations
    ]


def _own_faults(c: Config) -> list[tuple[bool, str]]:
    """Return the checks of the fields that the original does not have."""
    positive = (
        ("max_append_bytes", c.max_append_bytes),
        ("max_command_bytes", c.max_command_bytes),
        ("max_inflight_appends", c.max_inflight_appends),
        ("disk_stall_timeout", c.disk_stall_timeout),
        ("commit_stall_timeout", c.commit_stall_timeout),
        ("shutdown_timeout", c.shutdown_timeout),
    )
    not_negative = (
        ("trailing_logs", c.trailing_logs),
        ("snapshot_threshold", c.snapshot_threshold),
        ("recent_log_bytes", c.recent_log_bytes),
        ("snapshot_send_rate", c.snapshot_send_rate),
        ("compare_interval", c.compare_interval),
    )
    return [
        (
            c.metrics is not None and not isinstance(c.metrics, MetricsSink),
            "metrics must be a MetricsSink, with set_gauge, incr_counter and add_sample",
        ),
        (
            c.notify_ch is not None and not isinstance(c.notify_ch, LatestValue),
            "notify_ch must be a LatestValue: a queue could make consensus wait for its reader",
        ),
        (
            c.logger is not None and not isinstance(c.logger, logging.Logger),
            "logger is not a logging.Logger: instead of an adapter give its logger, with a filter",
        ),
        (
            not _are_exceptions(c.fsm_halt_on),
            "fsm_halt_on must be a tuple of exception types, or None for the built-in list",
        ),
        *_too_long(c),
        *((not value > 0, f"{name} must be greater than 0") for name, value in positive),
        *((not value >= 0, f"{name} cannot be negative") for name, value in not_negative),
        *_too_large(c),
    ]


def _too_large(c: Config) -> list[tuple[bool, str]]:
    return [
        (
            not 0 <= c.priority <= _HIGHEST_PRIORITY,
            f"priority must be from 0 to {_HIGHEST_PRIORITY}: {c.priority}",
        ),
        (
            c.max_command_bytes > MAX_COMMAND_BYTES,
            f"max_command_bytes is too large: at most {MAX_COMMAND_BYTES} (32 MiB)",
        ),
        (
            c.max_append_bytes > MAX_COMMAND_BYTES,
            f"max_append_bytes is too large: at most {MAX_COMMAND_BYTES} (32 MiB)",
        ),
        (
            c.max_pending_bytes < c.max_command_bytes,
            "max_pending_bytes must hold at least one command of max_command_bytes",
        ),
    ]


def _are_exceptions(kinds: object) -> bool:
    """Tell whether `isinstance` takes this, which is asked only once an FSM has raised."""
    if kinds is None:
        return True
    return isinstance(kinds, tuple) and all(
        isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds
    )
