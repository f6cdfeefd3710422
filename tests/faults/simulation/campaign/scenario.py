"""One complete simulation run: clients read and write under faults, then the cluster heals.

The seed determines every choice. Safety invariants are checked throughout. At the end, the cluster
must have a leader, identical logs and a state that matches every result a client received. It must
also serve as quickly and cheaply as a cluster that has had no faults.
"""

import gc
import itertools
import random
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from raft.config import Config
from raft.errors import NotAppliedError, OutcomeUnknownError, RaftError, RaftInternalError
from raft.futures import ApplyFuture
from raft.node import Raft
from raft.testing.invariants import InvariantViolation
from raft.testing.simulation.cluster import NodeFailedError, SimCluster, SimServer
from raft.testing.simulation.machine import CommandRefusedError
from raft.testing.simulation.runtime import Scheduler, SimulationError
from raft.testing.simulation.sizes import scale_down, scaled_byte_limits
from raft.types import EntryID
from tests.faults.simulation.campaign.nemesis import Nemesis, Topic
from tests.faults.simulation.campaign.operations import add_voter, transfer_to
from tests.faults.simulation.campaign.reads import TrialNotReachedError
from tests.faults.simulation.campaign.recovery import (
    calm_baseline,
    expect_recovery,
    probe,
    quick_machines,
)
from tests.faults.simulation.campaign.releases import fewer_heartbeats

DEFAULT_FAULT_SECONDS = 36.0  # default duration of the fault phase, in virtual seconds
TIMEOUT = 0.4  # heartbeat and election timeout, in seconds
_CLIENTS = 4
_STALE_READ_CLIENTS = 2
_MAX_THINK_TIME = 0.12  # maximum seconds between a response and the client's next request
_MAX_ROAMING_THINK_TIME = 0.6  # the same in `--releases` runs
_MAX_STALE_READ_INTERVAL = 0.1  # maximum seconds between checks for a stale leader
_CLIENT_TIMEOUTS = (0.5, 6.0)  # client timeouts in seconds; the short one causes early retries
_READ_PROBABILITY = 0.2  # probability that a client request is a read
_EXACTLY_ONCE_SEED_PERIOD = 4  # one in this many seed pairs uses `ExactlyOnce` and retries commands
# One in this many seed pairs uses lease reads. Another one wipes disks during leader changes.
_LEASE_SEED_PERIOD = 5
_DURABLE_FSM_SEED_PERIOD = 3  # one in this many seed pairs uses FSMs that store their own state
_MAX_ATTEMPTS = 4  # maximum attempts per command, for clients that retry
_MAX_CLOCK_DRIFT = 0.05  # maximum deviation of a clock's rate, as a fraction
# Allows ten heartbeat timeouts for a server to accept a leader outside its configuration, plus ten
# elections of up to two timeouts each.
_RECOVERY_SECONDS = 30 * TIMEOUT
_SETTLING_SECONDS = 10 * TIMEOUT  # from equal logs until the cluster must be back to normal
_TRANSFER_SECONDS = 6.0
# Term increase of a removed server that kept campaigning while partitioned.
_LARGE_TERM_INCREASE = 2000
_MAX_RUN_SECONDS = 600.0  # virtual seconds after which a run is stuck
_TRACE_EVENTS_SHOWN = 60
_NO_THRESHOLD = 1 << 30  # a snapshot threshold so high that it disables automatic snapshots


@dataclass(frozen=True, slots=True)
class Result:
    """Statistics of a successful run."""

    seed: int
    nodes: int
    trace_hash: str
    seconds: float
    faults: int
    leader_changes: int
    acknowledged: int
    refused: int
    unknown: int
    reads: int
    installs: int
    rebuilt: int
    messages: int
    recovery: float
    strikes: Mapping[str, int]  # number of injections per fault, including those with 0

    def line(self) -> str:
        """Return the result as one line of a table."""
        return (
            f"seed={self.seed} nodes={self.nodes} trace={self.trace_hash} faults={self.faults}"
            f" leaders={self.leader_changes} acknowledged={self.acknowledged}"
            f" refused={self.refused} unknown={self.unknown} reads={self.reads}"
            f" installs={self.installs} rebuilt={self.rebuilt} messages={self.messages}"
            f" recovery={self.recovery:.2f} seconds={self.seconds:.1f}"
        )


class SeedFailedError(SimulationError):
    """A simulation run failed. The message includes the command that replays it.

    `found_by` classifies the failure:

    - "invariant": a Raft safety invariant was violated.
    - "oracle": a client received a wrong result, or the final state is wrong.
    - "liveness": the cluster hung or did not recover in time.
    - "halt": a node stopped with a `RaftInternalError`.
    - "crash": any other exception.
    """

    def __init__(self, message: str, found_by: str) -> None:
        super().__init__(message)
        self.found_by = found_by


class WrongEndError(SimulationError):
    """The final state differs between servers, or contradicts a result that a client received."""


def found_by(error: BaseException) -> str:
    """Classify the error that ended a run, for `SeedFailedError.found_by`."""
    if isinstance(error, InvariantViolation):
        return "oracle" if str(error).startswith("oracle: ") else "invariant"
    if isinstance(error, WrongEndError):
        return "oracle"
    if isinstance(error, TrialNotReachedError):
        return "crash"  # a fault of the simulation, which must not count as a detected bug
    if isinstance(error, NodeFailedError):
        return "halt" if isinstance(error.__cause__, RaftInternalError) else "crash"
    return "liveness" if isinstance(error, SimulationError) else "crash"


def replay_command(seed: int, nodes: int, seconds: float, *, about: Topic = "") -> str:
    """Return the shell command that reproduces a run exactly."""
    options = f"--seed {seed} --nodes {nodes} --seconds {seconds:g}"
    return f"python -m tests.faults.simulation.campaign.run {options}{about and ' --'}{about}"


def run_seed(
    seed: int,
    nodes: int = 3,
    seconds: float = DEFAULT_FAULT_SECONDS,
    *,
    about: Topic = "",
) -> Result:
    """Run one simulation and return its statistics, or raise `SeedFailedError`.

    `about` selects extra faults and trials, so the same seed gives a different run with it.
    """
    scheduler = Scheduler(seed * 1000 + nodes)
    scenario = Scenario(scheduler, seed, nodes, seconds, about=about)
    scenario.cluster.has_durable_fsms = (
        about not in ("losing", "reads")
        and not scenario.cluster.has_persistent_fsms
        and seed // 2 % _DURABLE_FSM_SEED_PERIOD == 2
    )
    has_sessions = about == "activation" or (about == "persistent" and seed % 2 == 1)
    has_sessions |= about == "releases" and seed % 4 == 1
    if seed // 2 % _EXACTLY_ONCE_SEED_PERIOD == 1 or has_sessions:
        scenario.oracle.is_exactly_once = True
        # Wall clocks differ by up to two hours. Half of these runs use a session lifetime short
        # enough for that skew to expire sessions. In the other half, clients retry with operation
        # ids.
        scenario.has_operation_ids = seed // 2 // _EXACTLY_ONCE_SEED_PERIOD % 2 == 0
        scenario.cluster.session_lifetime = 10_000.0 if scenario.has_operation_ids else 600.0
    with (
        scaled_byte_limits() if about == "service" else nullcontext(),
        fewer_heartbeats() if about == "releases" else nullcontext(),
    ):
        return run_scenario(scenario, replay_command(seed, nodes, seconds, about=about))


def run_scenario(scenario: Scenario, command: str) -> Result:
    """Run a scenario. If it fails, raise a `SeedFailedError` that names `command` for a replay."""
    scheduler, was_gc_enabled = scenario.cluster.scheduler, gc.isenabled()
    gc.disable()  # finalizers would otherwise run at nondeterministic times
    try:
        scheduler.run(scenario.run, limit=_MAX_RUN_SECONDS)
    except Exception as error:
        notes = "\n".join(list(scheduler.trace.notes)[-_TRACE_EVENTS_SHOWN:])
        raise SeedFailedError(
            f"{notes}\n{type(error).__name__}: {error}\nreplay it with: {command}",
            found_by(error),
        ) from error
    finally:
        if was_gc_enabled:
            gc.enable()
    return scenario.result()


class Scenario:
    """The clients and phases of one run. Its tasks belong to no server, so they never crash."""

    def __init__(
        self, scheduler: Scheduler, seed: int, nodes: int, seconds: float, *, about: Topic = ""
    ) -> None:
        self._scheduler = scheduler
        self._seed = seed
        self._nodes = nodes
        self._seconds = seconds
        self._about = about
        self._configure = _random_settings(scheduler, about=about)
        self.cluster = SimCluster(scheduler, self._configure)
        self.cluster.clock_drift = _MAX_CLOCK_DRIFT * scheduler.pick(2)
        # The trials of `reads` stop a leader's clock, which lease reads do not tolerate.
        if seed // 2 % _LEASE_SEED_PERIOD == 2 and about != "reads":
            # A separate RNG leaves other choices unchanged.
            self.cluster.lease_rng = random.Random(seed)
        self.oracle = self.cluster.oracle
        self._nemesis = self._make_nemesis(is_forgetful=seed // 2 % _LEASE_SEED_PERIOD == 4)
        if self._nemesis.releases is not None:
            self._nemesis.releases.write = self._probe
        self.has_operation_ids = False
        self.command_prefix = b""
        self._leader_hint: SimServer | None = None
        self._is_closing = False
        self._recovery = 0.0

    def _make_nemesis(self, *, is_forgetful: bool) -> Nemesis:
        return Nemesis(self.cluster, self._about, is_forgetful=is_forgetful)

    def run(self) -> None:
        """Start the cluster and clients, inject faults, heal, and check the final state."""
        cluster, scheduler = self.cluster, self._scheduler
        voters = [cluster.add() for _ in range(self._nodes)]
        cluster.bootstrap(voters)
        cluster.add()  # an empty spare server for membership changes
        for server in cluster.servers.values():
            server.start()
        world = scheduler.current_task().process
        is_light = self._about == "releases"  # many short runs find more there than a few long ones
        make_client = self._roaming_client if is_light else self._client
        clients = [
            world.spawn(f"client-{number}", make_client(number)) for number in range(_CLIENTS)
        ]
        clients += [
            world.spawn(f"doubter-{number}", self._stale_read_client(number))
            for number in range(0 if is_light else _STALE_READ_CLIENTS)
        ]
        self._nemesis.run_required_trials()
        self._nemesis.run(scheduler.now + self._seconds)
        self._nemesis.end()
        healed_at = scheduler.now
        cluster.wait_for(self._can_apply_command, _RECOVERY_SECONDS, "service after healing")
        self._recovery = scheduler.now - healed_at
        self._is_closing = True
        for client in clients:
            client.join()
        self._wait_for_lagging_servers()
        self._check_recovery()
        self._check_server_can_join()
        if not is_light:
            self._rotate_leadership()
        cluster.wait_for(self._is_settled, _RECOVERY_SECONDS, "equal logs")
        self._check_end()
        if self._about == "losing":
            self._nemesis.lose_writes()
        self._nemesis.wipe_majority()

    def result(self) -> Result:
        """Return the statistics of the finished run."""
        cluster, outcomes = self.cluster, self.oracle.commands
        return Result(
            self._seed,
            self._nodes,
            self._scheduler.trace.hash(),
            self._scheduler.now - 1000.0,
            self._nemesis.count,
            cluster.leader_changes,
            len(outcomes.acknowledged),
            len(outcomes.refused),
            len(outcomes.unknown),
            self.oracle.reads,
            cluster.network.installs,
            self._nemesis.rebuilt,
            cluster.network.messages,
            self._recovery,
            self._nemesis.counts
            | (self._nemesis.releases.counts if self._nemesis.releases else {}),
        )

    # ---- clients ----

    def _client(self, number: int) -> Callable[[], None]:
        def run() -> None:
            count = 0
            while not self._is_closing:
                count += 1
                if self._scheduler.rng.random() < _READ_PROBABILITY:
                    self._read()
                else:
                    self._send(b"c%d-%d" % (number, count))
                self._scheduler.sleep(self._scheduler.rng.random() * _MAX_THINK_TIME)

        return run

    def _roaming_client(self, number: int) -> Callable[[], None]:
        """Return a client task that calls or queries any member, including those that stand by."""

        def run() -> None:
            count, rng = 0, self._scheduler.rng
            while not self._is_closing:
                count += 1
                members = [s for s in self.cluster.live_servers() if s in self._members(s)]
                if members and number % 2:
                    self._query_at(rng.choice(members))
                elif members:
                    self._send(b"c%d-%d" % (number, count), rng.choice(members))
                self._scheduler.sleep(rng.random() * _MAX_ROAMING_THINK_TIME)

        return run

    def _query_at(self, server: SimServer) -> None:
        floor = self.oracle.begin_read()
        has_ended, outcome = server.call(lambda node: node.query(b"", 2.0), 3.0)
        if isinstance(outcome, bytes):
            self.oracle.end_query(server.id, outcome, floor)
        elif has_ended and not isinstance(outcome, RaftError | TimeoutError):
            self._scheduler.stop(UnknownAnswerError(f"unexpected result for a query: {outcome!r}"))

    def _pick_server(self) -> SimServer | None:
        """Choose a server for a request, usually the last known leader. None if none is up."""
        # Paused servers are included: they receive the request and respond after resuming.
        servers = [server for server in self.cluster.servers.values() if server.is_up()]
        if self.has_operation_ids:
            servers = [server for server in servers if server.program.has_sessions]
        server = self._leader_hint
        is_silent = server is not None and not server.is_running() and self._scheduler.pick(2)
        if servers and (server not in servers or is_silent or self._scheduler.pick(8) == 0):
            server = servers[self._scheduler.pick(len(servers))]
        return server if servers else None

    def _stale_read_client(self, number: int) -> Callable[[], None]:
        """Return a client task that reads from the servers most likely to return a wrong state.

        If two servers claim to lead, it writes to the newer leader and then reads from the older
        one. It also reads from a leader that has an uncommitted user restore.
        """

        def run() -> None:
            count = 0
            while not self._is_closing:
                self._scheduler.sleep(self._scheduler.rng.random() * _MAX_STALE_READ_INTERVAL)
                leaders = [server for server in self.cluster.live_servers() if server.is_leader()]
                leaders.sort(key=lambda server: server.last_leader_term)
                if len(leaders) > 1:
                    count += 1
                    self._send(b"d%d-%d" % (number, count), leaders[-1])
                    self._read_at(leaders[0])
                elif leaders and leaders[0].disk.has_uncommitted_restore():
                    self._read_at(leaders[0])

        return run

    def _send(
        self, command: bytes, server: SimServer | None = None, *, is_call: bool = False
    ) -> bool:
        """Send a command and report the outcome to the oracle. Return True if it succeeded.

        `is_call` rules out `Raft.apply`, which a follower refuses.
        """
        command = self.command_prefix + command
        given, server = server, server or self._pick_server()
        if server is None:
            return False

        has_id = self.has_operation_ids and server.program.has_sessions
        operation_id = command.decode() if has_id else ""

        def call(node: Raft) -> AppliedCommand:
            return _wait_for_result(node._call(command, node._deadline(4.0), operation_id), 0.0)

        def apply(node: Raft) -> AppliedCommand:
            return _wait_for_result(node.apply(command, timeout=1.0), 4.0)

        is_sent_again = self.oracle.is_exactly_once
        send = call if self._scheduler.pick(4) == 0 or is_sent_again or is_call else apply
        if self._about == "releases" and not server.is_leader():
            send = call
        for _ in range(_MAX_ATTEMPTS):
            has_ended, outcome = server.call(send, self._scheduler.rng.choice(_CLIENT_TIMEOUTS))
            self._record_outcome(command, server, has_ended, outcome)
            again = (given or self._pick_server()) if operation_id else None
            if command not in self.oracle.commands.unknown or again is None:
                break
            if not again.program.has_sessions:  # it was rolled back since the first attempt
                break
            server = again
        return has_ended and isinstance(outcome, AppliedCommand)

    def _record_outcome(
        self, command: bytes, server: SimServer, has_ended: bool, outcome: Any
    ) -> None:
        oracle = self.oracle
        self._leader_hint = None
        if has_ended and isinstance(outcome, AppliedCommand):
            self._leader_hint = server
            oracle.acknowledged(command, *outcome)
        elif command in oracle.commands.unknown:
            pass  # an earlier attempt may still take effect, whatever this attempt returned
        elif has_ended and isinstance(outcome, NotAppliedError):
            oracle.refused(command)
            self._follow_redirect(outcome)
        elif not has_ended or isinstance(outcome, OutcomeUnknownError | TimeoutError):
            oracle.commands.unknown[command] = None
        else:
            self._scheduler.stop(
                UnknownAnswerError(f"unexpected result for {command!r}: {outcome!r}")
            )

    def _follow_redirect(self, error: RaftError) -> None:
        """Direct the next request to the leader named in `error`, if any."""
        self._leader_hint = self.cluster.servers.get(getattr(error, "leader_id", ""))

    def _read(self) -> None:
        """Perform a linearizable read on a server chosen by `_pick_server`."""
        server = self._pick_server()
        if server is not None:
            self._read_at(server)

    def _read_at(self, server: SimServer) -> None:
        """Read the server's FSM after a read barrier, and check that the state is not stale."""
        if server.fsm is None:
            return
        fsm, floor = server.fsm, self.oracle.begin_read()
        before = fsm.mark, fsm.failed_restores

        def read(node: Raft) -> None:
            node.read_barrier(timeout=1.0, lease=self.cluster.lease_rng is not None).result(4.0)
            # Skip the check if a restore ran during the read: it may be visible but never commit.
            if (fsm.mark, fsm.failed_restores) == before:
                self.oracle.end_read(server.id, fsm, floor)

        has_ended, outcome = server.call(read, 6.0)
        self._leader_hint = server if has_ended and outcome is None else None
        if has_ended and isinstance(outcome, RaftError):
            self._follow_redirect(outcome)
        elif has_ended and outcome is not None and not isinstance(outcome, TimeoutError):
            self._scheduler.stop(UnknownAnswerError(f"unexpected result for a read: {outcome!r}"))

    # ---- final checks ----

    def _can_apply_command(self) -> bool:
        """Restart stopped servers, and return True if the leader applies a test command."""
        self.cluster.revive()
        leader = self.cluster.leader()
        return leader is not None and self._probe(leader)

    def _probe(self, server: SimServer) -> bool:
        return self._send(b"probe-%d" % round(self._scheduler.now * 1e6), server)

    def _wait_for_lagging_servers(self) -> None:
        """Wait for equal logs, and restart the time limit once if the leader changes.

        A server with an outdated configuration refuses each leader that it does not know for ten
        heartbeat timeouts. If that leader then hands over to the voter with the highest priority,
        the server waits a second time.
        """
        cluster, first = self.cluster, self.cluster.leader()
        cluster.wait_for(
            lambda: self._is_settled() or cluster.leader() not in (first, None),
            _RECOVERY_SECONDS,
            "equal logs",
        )
        cluster.wait_for(self._is_settled, _RECOVERY_SECONDS, "equal logs")

    def _check_recovery(self) -> None:
        """Check that the members serve like a calm cluster, before a new leader starts afresh."""
        cluster = self.cluster

        def call(server: SimServer) -> bool:
            return self._send(b"calm-%d" % next(numbers), server, is_call=True)

        def compare() -> list[str]:
            cluster.revive()
            members = self._members(cluster.wait_for(cluster.leader, _RECOVERY_SECONDS, "a leader"))
            return probe(cluster, members, call).regressions(calm_baseline(len(members), TIMEOUT))

        numbers = itertools.count()
        with quick_machines(cluster):
            expect_recovery(cluster, compare, _SETTLING_SECONDS, "the faults")

    def _is_settled(self) -> bool:
        """Return True if every member has stored and applied the leader's entire log."""
        self.cluster.revive()  # a leader that was removed may have shut down meanwhile
        leader = self.cluster.leader()
        if leader is None or leader.node is None:
            return False
        members = self._members(leader)
        last = leader.node.last_index()
        return all(
            server.node is not None
            and server.is_up()
            and server.node.last_index() == last
            and server.node.applied_index() == last
            and server.disk.has_durably(last, leader.node.current_term())
            for server in members
        )

    def _check_server_can_join(self) -> None:
        """Check that a server without a vote can become a voter, whatever its data and term."""
        taken = [s.address for s in self.cluster.servers.values() if self._is_voter(s)]
        others = [s for s in self.cluster.live_servers() if s.address not in taken]
        if others:
            server = others[self._scheduler.pick(len(others))]
            if server.config.pre_vote_disabled and server.disk.content.logs:
                server.restart_with_higher_term(_LARGE_TERM_INCREASE)
            self._wait_for_vote(server)

    def _wait_for_vote(self, server: SimServer) -> None:
        """Add `server` as a voter, and restart the time limit whenever it catches up further.

        With the smallest batches, the log of a long run takes most of that limit to replicate.
        """
        # Each attempt appends an entry, so only the entries that exist now count as progress.
        end = max(each.disk.last_entry() for each in self.cluster.live_servers())

        def has_advanced(since: EntryID) -> bool:
            return self._try_add_voter(server) or since < server.disk.last_entry() <= end

        while not self._is_voter(server):
            advances = partial(has_advanced, server.disk.last_entry())
            self.cluster.wait_for(advances, _RECOVERY_SECONDS, f"{server} to get a vote")

    def _try_add_voter(self, server: SimServer) -> bool:
        """Ask the leader to add `server` if necessary, and return True if it is now a voter."""
        leader = self.cluster.leader()
        if leader is not None and not self._is_voter(server):
            leader.call(add_voter(server), _TRANSFER_SECONDS)
        return self._is_voter(server)

    def _rotate_leadership(self) -> None:
        """Transfer leadership to each voter in turn, and check that each can commit.

        This detects state left over from a server's earlier terms as leader.
        """
        for server in [s for s in self.cluster.live_servers() if self._is_voter(s)]:
            takes_over = partial(self._try_transfer_to, server)
            self.cluster.wait_for(takes_over, _RECOVERY_SECONDS, f"{server} to lead")
            self.cluster.wait_for(
                self._can_apply_command, _RECOVERY_SECONDS, f"service by {server}"
            )

    def _is_voter(self, server: SimServer) -> bool:
        leader = self.cluster.leader()
        if leader is None or leader.node is None:
            return False
        return leader.node.get_configuration().result().has_vote(server.id)

    def _try_transfer_to(self, server: SimServer) -> bool:
        """Return True if `server` is the leader. Otherwise request a transfer to it."""
        leader = self.cluster.leader()
        if leader is not None and leader is not server:
            leader.call(transfer_to(server), _TRANSFER_SECONDS)
        return leader is server

    def _members(self, leader: SimServer) -> list[SimServer]:
        if leader.node is None:
            return []
        configuration = leader.node.get_configuration().result()
        return [self.cluster.servers[server.id] for server in configuration.servers]

    def _check_end(self) -> None:
        leader = self.cluster.leader()
        if leader is None:
            raise SimulationError("the cluster has no leader at the final check")
        problems = self.oracle.faults(
            {s.id: s.fsm for s in self._members(leader) if s.fsm is not None}
        )
        for server in self._members(leader):
            for index, log in server.disk.content.logs.items():
                theirs = leader.disk.content.logs.get(index, log)
                if theirs != log and theirs.is_intact() and log.is_intact():
                    problems.append(f"{server.id} and {leader.id} differ at {index}")
        if problems:
            raise WrongEndError("; ".join(problems[:10]))


class AppliedCommand(NamedTuple):
    """The log index and the FSM result of an applied command."""

    at: int
    answer: int | None  # None if the FSM raised an exception


def _wait_for_result(future: ApplyFuture, timeout: float) -> AppliedCommand:
    answer = None
    with suppress(CommandRefusedError):  # the command was still applied
        answer = future.result(timeout)
    return AppliedCommand(future.index(), answer if isinstance(answer, int) else None)


class UnknownAnswerError(NodeFailedError):
    """A client request ended with an unexpected result or exception type."""


def _random_settings(scheduler: Scheduler, *, about: Topic = "") -> Callable[[Config], None]:
    """Choose random settings for a run, and return a function that applies them to a `Config`."""
    rng = scheduler.rng
    threshold = rng.choice((8, 20, 60, _NO_THRESHOLD))
    trailing = rng.choice((0, 3, 10))
    entries = rng.choice((1, 2, 8, 64))
    recent = rng.choice((500, 4_000, 1 << 20))
    # A smaller window catches up too slowly.
    window = rng.choice((1, 2, 4)) if entries > 1 else 4
    no_pre_vote = rng.random() < 0.4
    shutdown_on_remove = rng.random() < 0.5
    restore_committed = rng.random() < 0.5
    highest_priority = rng.choice((0, 0, 0, 2))

    def configure(config: Config) -> None:
        config.heartbeat_timeout = TIMEOUT
        config.election_timeout = TIMEOUT
        config.leader_lease_timeout = TIMEOUT * 0.75
        config.commit_timeout = 0.1
        config.snapshot_interval = 1.5
        config.snapshot_threshold = threshold
        config.trailing_logs = trailing
        config.max_append_entries = entries
        config.recent_log_bytes = recent
        config.max_inflight_appends = window
        config.pre_vote_disabled = no_pre_vote
        config.shutdown_on_remove = shutdown_on_remove
        config.restore_committed_logs = restore_committed
        config.priority = rng.randint(0, highest_priority)
        config.disk_stall_timeout = 2.0
        config.commit_stall_timeout = 1.0
        if about == "service":
            scale_down(config)

    return configure
