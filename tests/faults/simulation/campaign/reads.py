"""Trials for `--reads` runs: a follower's request must not confirm a deposed leader.

A leader counts the sender of a `ReadIndexRequest` toward the quorum of that read. Each trial stops
a leader and its clock, lets another leader acknowledge a write, and has a server ask the old one.

A server forgets its leader before it votes in a later term, and `LeaderClient.read_index` looks the
leader up after the readers have arrived. So only a race inside that method takes a later term to
the old leader, and the readers of such a request began before the vote. To show that the check of
the term suffices by itself, other trials give the asker an outdated leader, as a cache would.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from raft.engine.services import Services
from raft.errors import PeerUnreachableError
from raft.messages import ReadIndexRequest
from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import CommandRefusedError
from raft.testing.simulation.runtime import SimulationError
from raft.types import NO_INDEX, NO_TERM, Server
from tests.faults.simulation.campaign.data_loss import TrialSetup
from tests.faults.simulation.campaign.faults import FaultGroup
from tests.faults.simulation.campaign.operations import Action, Operations, add_voter, transfer_to

_MAX_ATTEMPTS = 8  # attempts to set up each trial at the start of a run
_CALL_TIMEOUT = 4.0
_PROPAGATION_SECONDS = 1.5  # fault-free seconds until all servers know each other's data directory
_EPOCH_SECONDS = 4.0  # fault-free seconds until all servers know of a restart
_DELIVERY_SECONDS = 0.2  # longer than any message takes, and shorter than the heartbeat timeout
_COMMIT_LAG = 0.05  # extra latency, so that a link can be cut before the commit index has passed it
_STOPPED_CLOCK = 0.001  # clock speed of a suspended machine
_SLOW_CLOCK = 0.1  # clock speed at which a deposed leader keeps its lease during a trial
_POLL_INTERVAL = 0.005


def _core(server: SimServer) -> Services:
    if server.node is None:
        raise _AbandonedError(f"{server} is down")
    return server.node._core


class _AbandonedError(Exception):
    """The cluster did not reach the state that a trial requires."""


def _require(condition: object, what: str) -> None:
    if not condition:
        raise _AbandonedError(f"expected {what}")


class _Asker:
    """Records one server's requests for a read index, and lets a trial script its read thread."""

    def __init__(self, server: SimServer, leader: SimServer) -> None:
        self.server = server
        self.requests: list[ReadIndexRequest] = []  # those that were sent to `leader`
        self.indexes: list[int] = []  # the read indexes that `leader` granted
        self.find_leader: Callable[[], Server] | None = None  # replaces the lookup
        self.before_send: Callable[[ReadIndexRequest], ReadIndexRequest] = lambda request: request
        self._leader_id = leader.id
        self._scheduler = server.cluster.scheduler
        self._read_task: object = None
        self._client = client = _core(server).leader_client
        self.real_leader, self._real_call = client.leader, client.call
        self._real_read_index = client.read_index
        self._hooks = {"read_index": self._read_index, "leader": self._leader, "call": self._call}
        vars(client).update(self._hooks)

    def remove_hooks(self) -> None:
        """Let the server ask for read indexes as usual."""
        for name in self._hooks:
            vars(self._client).pop(name, None)

    def _read_index(self) -> object:
        self._read_task = self._scheduler.current
        return self._real_read_index()

    def _leader(self) -> Server:
        if self.find_leader is not None and self._scheduler.current is self._read_task:
            return self.find_leader()
        return self.real_leader()

    def _call(self, send: Any, leader: Any, request: Any, timeout: float) -> Any:
        if self._scheduler.current is not self._read_task or leader.id != self._leader_id:
            return self._real_call(send, leader, request, timeout)
        request = self.before_send(request)
        self.requests.append(request)
        indexes = self.indexes  # a trial replaces the list to ignore the requests in flight
        response = self._real_call(send, leader, request, timeout)
        if response.index != NO_INDEX:
            indexes.append(response.index)
        return response


class ReadTrials(FaultGroup):
    """Trials of reads on followers. Run on the nemesis task.

    A trial counts only if its case occurred: the intended request reached a server that still led
    the old term, after the new leader's write.
    """

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """`repair` is a callback that undoes all faults."""
        super().__init__(cluster)
        self._network = cluster.network
        self._repair_all = repair
        self._setup = TrialSetup(cluster, operations, repair)
        self._undo: list[Callable[[], object]] = []
        self._writes = 0
        self._term = NO_TERM  # the term of the leader that the current trial deposes
        self._abandoned_because = ""
        trials = (
            self.read_without_heartbeats,
            self.vote_during_read_index,
            self.ask_with_later_term,
            self.delay_read_request,
            self.ask_as_wiped_voter,
            self.ask_as_rolled_back_voter,
            self.ask_as_nonvoter,
            self.ask_as_demoted_voter,
            self.ask_demoted_leader,
            self.ask_as_fourth_voter,
            self.ask_as_one_of_five,
        )
        self.weighted_faults = [(2, self._as_fault(trial)) for trial in trials]

    def _as_fault(self, trial: Callable[[], None]) -> Callable[[], bool]:
        def fault() -> bool:
            try:
                trial()
            except _AbandonedError as error:
                self._abandoned_because = str(error)
                self._scheduler.note(f"abandoned {trial.__name__}: {error}")
                return False
            finally:
                while self._undo:
                    self._undo.pop()()
            return True

        fault.__name__ = trial.__name__
        return fault

    def run_each(self) -> list[str]:
        """Run every trial once, and return their names. Raise if one's case does not occur."""
        faults = [fault for _, fault in self.weighted_faults]
        self._scheduler.rng.shuffle(faults)
        for fault in faults:
            self._scheduler.note(f"fault {fault.__name__}")
            if not any(self._attempt(fault) for _ in range(_MAX_ATTEMPTS)):
                raise TrialNotReachedError(f"{fault.__name__}: {self._abandoned_because}")
        self._repair_all()
        return [fault.__name__ for fault in faults]

    def _attempt(self, fault: Callable[[], object]) -> bool:
        """Run a trial. If its setup is refused at once, as during a handover, let time pass."""
        began = self._scheduler.now
        is_reached = bool(fault())
        if not is_reached and self._scheduler.now == began:
            self._scheduler.sleep(_PROPAGATION_SECONDS)
        return is_reached

    # ---- a leader that is not deposed ----

    def read_without_heartbeats(self) -> None:
        """Check that one of three voters is served while no heartbeat gets through."""
        leader, follower, _ = self._voters(3)
        asker = self._watch(follower, leader)
        leader.set_clock_speed(_SLOW_CLOCK)
        self._open_for_reads(follower, leader)
        self._cluster.cut_off([leader])
        self._begin_read(follower)
        self._await_request(asker, leader)
        if not self._setup.wait_until(lambda: asker.indexes):
            raise SimulationError(f"{leader} needed heartbeats to serve a read on {follower}")

    # ---- a voter that has elected the new leader ----

    def vote_during_read_index(self) -> None:
        """Stall the read thread between its lookups of the leader and of the term."""
        leader, follower, successor = self._voters(3)
        asker = self._watch(follower, leader)
        stall = self._new_stall()

        def find_leader_and_stall() -> Server:
            found = asker.real_leader()
            stall.wait()
            return found

        asker.find_leader = find_leader_and_stall
        self._begin_read(follower)
        self._wait(lambda: stall.is_reached, "a stalled read thread")
        self._depose([leader], behind=follower, successor=successor)
        self._open_for_reads(follower, leader)
        asker.requests, asker.indexes = [], []
        self._resume([leader])
        stall.release()
        _require(self._await_request(asker, leader).seen_term > self._term, "a later term")
        if asker.indexes:
            self._cluster.invariants.fail(f"read: {leader} counted {follower} of a later term")

    def ask_with_later_term(self) -> None:
        """Send a request to the old leader for a reader that began after the new leader's write."""
        leader, follower, successor = self._voters(3)
        asker = self._watch(follower, leader)
        self._begin_read(follower)  # so that a cached term would be the old leader's
        self._wait(lambda: asker.indexes, "a read in the old term")
        asker.find_leader = _find_no_leader
        self._depose([leader], behind=follower, successor=successor)
        _require(_core(follower).state.term > self._term, "a later term")
        self._open_for_reads(follower, leader)
        self._begin_late_read(asker)
        asker.find_leader = lambda: Server(leader.id, leader.address)
        self._resume([leader])
        self._expect_refusal(asker, leader)

    def delay_read_request(self) -> None:
        """Deliver a request of the old term while later readers wait on both servers."""
        leader, follower, successor = self._voters(3)
        asker = self._watch(follower, leader)
        stall = self._new_stall()

        def send_late(request: ReadIndexRequest) -> ReadIndexRequest:
            stall.wait()
            return request

        asker.before_send = send_late
        self._begin_read(follower)
        self._wait(lambda: stall.is_reached, "a stalled request")
        self._depose([leader], behind=follower, successor=successor)
        self._open_for_reads(follower, leader)
        self._resume([leader])
        self._begin_late_read(asker)
        self._begin_read(leader)
        self._scheduler.sleep(_COMMIT_LAG)
        stall.release()
        _require(self._await_request(asker, leader).seen_term == self._term, "the old term")
        self._wait(lambda: asker.indexes, "an index for the early reader")
        self._scheduler.sleep(_DELIVERY_SECONDS)  # the oracle checks the late readers

    # ---- a voter that has forgotten its vote ----

    def ask_as_wiped_voter(self) -> None:
        """Wipe a voter of the new leader. The old leader may or may not hear of the new disk."""
        leader, follower, successor = self._voters(3)
        self._depose([leader], behind=follower, successor=successor)
        follower.restart_with_data_loss()
        self._ask_after_data_loss(follower, leader, is_heard=self._scheduler.pick(2) > 0)

    def ask_as_rolled_back_voter(self) -> None:
        """Roll a voter of the new leader back, and let it find that out while it runs.

        The old leader gets no response from it, and so still counts its former incarnation.
        """
        leader, follower, successor = self._voters(3)
        copy = follower.disk.content.copy()
        follower.crash()
        follower.start()
        _require(self._setup.wait_until_stable(_EPOCH_SECONDS) is leader, "the same leader")
        self._term = leader.last_leader_term
        self._depose([leader], behind=follower, successor=successor)
        for config in (follower.config, successor.config):
            # Only a pre-vote reveals the rollback without raising the follower's term.
            self._undo.append(
                partial(setattr, config, "pre_vote_disabled", config.pre_vote_disabled)
            )
            config.pre_vote_disabled = False
        successor.crash()
        self._scheduler.sleep(_DELIVERY_SECONDS)
        follower.restart_with_data_loss(copy)
        at_start = _core(follower).header.incarnation
        del self._network.blocked_links[successor.address, follower.address]
        successor.start()
        self._wait(lambda: _core(follower).header.incarnation != at_start, "a detected rollback")
        self._network.block_link(successor.address, follower.address)
        self._ask_after_data_loss(follower, leader, is_heard=False)

    def _ask_after_data_loss(
        self, follower: SimServer, leader: SimServer, *, is_heard: bool
    ) -> None:
        asker = self._watch(follower, leader)
        del self._network.blocked_links[leader.address, follower.address]
        if is_heard:
            del self._network.blocked_links[follower.address, leader.address]
        self._open_for_reads(follower, leader)
        self._begin_late_read(asker)
        self._resume([leader])
        _require(self._expect_refusal(asker, leader).seen_term == self._term, "the old term")

    # ---- two servers that are no majority ----

    def ask_as_nonvoter(self) -> None:
        """Leave the old leader with a server that never had a vote."""
        voters = self._voters(3)
        self._ask_in_minority(voters[0], self._add_nonvoter(voters))

    def ask_as_demoted_voter(self) -> None:
        """Leave the old leader with a server whose data directory it has counted before."""
        leader, demoted, *_ = self._voters(4)
        self._call(leader, lambda node: node.demote_voter(demoted.id).result(2.0))
        _require(self._setup.wait_until_stable() is leader, "the same leader")
        self._ask_in_minority(leader, demoted)

    def ask_demoted_leader(self) -> None:
        """Leave one of three voters with a leader whose own demotion is not committed yet."""
        leader, follower, informed, other = self._voters(4)
        self._withhold_entries(leader, [follower, other])
        self._begin(leader, lambda node: node.demote_voter(leader.id))
        self._wait(lambda: not _core(informed).membership.latest.has_vote(leader.id), "a demotion")
        self._ask_in_minority(leader, follower)

    def ask_as_fourth_voter(self) -> None:
        """Leave the old leader with a fourth voter, whose promotion the other two have missed."""
        leader, *others = voters = self._voters(3)
        fourth = self._add_nonvoter(voters)
        self._withhold_entries(leader, others)
        self._begin(leader, add_voter(fourth, catch_up=False))
        self._wait(lambda: _core(fourth).membership.latest.has_vote(fourth.id), "a promotion")
        self._ask_in_minority(leader, fourth)

    def ask_as_one_of_five(self) -> None:
        """Leave the old leader with one other voter out of five."""
        leader, follower, *_ = self._voters(5)
        self._ask_in_minority(leader, follower)

    def _ask_in_minority(self, leader: SimServer, follower: SimServer) -> None:
        asker = self._watch(follower, leader)
        self._depose([leader, follower])
        self._resume([leader, follower])
        # The follower's read thread may hold a request for readers that began before the write.
        self._scheduler.sleep(_DELIVERY_SECONDS)
        follower.set_clock_speed()
        self._begin_late_read(asker)
        _require(self._expect_refusal(asker, leader).seen_term == self._term, "the old term")

    # ---- setup ----

    def _voters(self, count: int) -> list[SimServer]:
        """Resize the cluster, and return its voters with the leader first."""
        _require(self._setup.resize_cluster(count), f"{count} voters")
        if (leader := self._setup.wait_until_stable(_PROPAGATION_SECONDS)) is None:
            raise _AbandonedError("expected a stable leader")
        self._term = leader.last_leader_term
        others = [each for each in self._targets.voters(leader) if each is not leader]
        _require(len(others) == count - 1, f"{count} voters")
        return [leader, *self._scheduler.rng.sample(others, len(others))]

    def _add_nonvoter(self, voters: Sequence[SimServer]) -> SimServer:
        leader, spare = voters[0], self._setup.spare_server(voters)
        self._call(leader, lambda node: node.add_nonvoter(spare.id, spare.address).result(2.0))
        _require(self._setup.wait_until_stable() is leader, "the same leader")
        return spare

    def _withhold_entries(self, leader: SimServer, servers: Sequence[SimServer]) -> None:
        for server in servers:
            self._network.links.dropping_large[leader.address, server.address] = None

    def _watch(self, server: SimServer, leader: SimServer) -> _Asker:
        asker = _Asker(server, leader)
        self._undo.append(asker.remove_hooks)
        return asker

    def _new_stall(self) -> _Stall:
        stall = _Stall(self._scheduler.sleep)
        self._undo.append(stall.release)
        return stall

    def _open_for_reads(self, server: SimServer, leader: SimServer) -> None:
        self._network.open_for_reads[server.address, leader.address] = None
        self._undo.append(self._network.open_for_reads.clear)

    def _depose(
        self,
        side: Sequence[SimServer],
        behind: SimServer | None = None,
        successor: SimServer | None = None,
    ) -> None:
        """Suspend and cut off the leader `side[0]` and its side, and write on a new leader.

        The voter `behind` stores the write of `successor`, but is cut off before it can apply it.
        """
        cluster = self._cluster
        _require(self._still_leads(side[0]), "the same leader")
        for server in side:
            server.set_clock_speed(_STOPPED_CLOCK)
            if server.process is not None:
                server.process.pause()
                self._undo.append(server.process.resume)
            self._undo.append(server.set_clock_speed)
        self._scheduler.sleep(_DELIVERY_SECONDS)  # a lost heartbeat would hold up the next one
        cluster.cut_off(side)
        self._wait(cluster.leader, "a new leader")
        if successor is not None and behind is not None:
            if cluster.leader() is behind:
                self._call(behind, transfer_to(successor))
            self._wait(lambda: cluster.leader() is successor, f"{successor} to lead")
            self._network.links.lag[behind.address] = _COMMIT_LAG
        self._write(successor or self._targets.leader())
        if behind is not None:
            others = [each.address for each in cluster.servers.values() if each is not behind]
            for address in others:
                self._network.block_link(address, behind.address)
                self._network.block_link(behind.address, address)
            self._network.links.lag.clear()

    def _resume(self, side: Sequence[SimServer]) -> None:
        for server in side:
            server.set_clock_speed(_SLOW_CLOCK)
            if server.process is not None:
                server.process.resume()

    def _still_leads(self, leader: SimServer) -> bool:
        return leader.is_leader() and leader.last_leader_term == self._term

    def _wait(self, predicate: Callable[[], object], what: str) -> None:
        _require(self._setup.wait_until(predicate, _POLL_INTERVAL), what)

    # ---- client requests ----

    def _call(self, server: SimServer, action: Action) -> None:
        has_ended, outcome = server.call(action, _CALL_TIMEOUT)
        _require(has_ended and not isinstance(outcome, Exception), f"success, not {outcome!r}")

    def _begin(self, server: SimServer, action: Action) -> None:
        def run() -> None:
            server.call(action, _CALL_TIMEOUT)

        self.tasks.append(self._driver_process.spawn("read-trial", run))

    def _write(self, leader: SimServer) -> None:
        self._writes += 1
        command = b"r-%d" % self._writes

        def write(node: Raft) -> None:
            future = node.apply(command, 1.0)
            with suppress(CommandRefusedError):  # the command was still applied
                future.result(2.0)
            self._cluster.oracle.acknowledged(command, future.index())

        self._call(leader, write)

    def _begin_read(self, server: SimServer) -> None:
        """Start a linearizable read, which the oracle checks whenever it succeeds."""
        oracle, fsm = self._cluster.oracle, server.fsm
        if fsm is None:
            raise _AbandonedError(f"{server} is down")
        floor, before = oracle.begin_read(), (fsm.mark, fsm.failed_restores)

        def read(node: Raft) -> None:
            node.read_barrier(2.0).result(_CALL_TIMEOUT)
            if (fsm.mark, fsm.failed_restores) == before:  # see `Scenario._read_at`
                oracle.end_read(server.id, fsm, floor)

        self._begin(server, read)
        self._scheduler.sleep(_POLL_INTERVAL)

    def _begin_late_read(self, asker: _Asker) -> None:
        """Start a read on a server that lacks the new leader's write."""
        oracle, fsm = self._cluster.oracle, asker.server.fsm
        is_stale = fsm is not None and oracle.version(fsm) < oracle.begin_read().version
        _require(is_stale, "a stale state")
        asker.requests, asker.indexes = [], []
        self._begin_read(asker.server)

    def _await_request(self, asker: _Asker, leader: SimServer) -> ReadIndexRequest:
        """Return the asker's first request, once `leader` has received it in the old term."""
        self._wait(lambda: asker.requests, f"a request to {leader}")
        self._scheduler.sleep(_DELIVERY_SECONDS)
        _require(asker.indexes or self._still_leads(leader), f"{leader} to keep its term")
        return asker.requests[0]

    def _expect_refusal(self, asker: _Asker, leader: SimServer) -> ReadIndexRequest:
        """Check that a late read gets no index, even if its server could not apply that index."""
        request = self._await_request(asker, leader)
        if asker.indexes:
            self._scheduler.sleep(_DELIVERY_SECONDS)  # let the oracle see the stale read first
            self._cluster.invariants.fail(
                f"read: the deposed {leader} gave {asker.server} the stale index {asker.indexes[0]}"
            )
        return request


class TrialNotReachedError(SimulationError):
    """A trial's case did not occur in any attempt, so the run would prove too little."""


class _Stall:
    """A point at which a task waits until the trial releases it."""

    def __init__(self, sleep: Callable[[float], object]) -> None:
        self._sleep = sleep
        self._is_released = False
        self.is_reached = False

    def wait(self) -> None:
        """Block the calling task until `release`."""
        self.is_reached = True
        while not self._is_released:
            self._sleep(_POLL_INTERVAL)

    def release(self) -> None:
        """Let the waiting task and all later ones pass."""
        self._is_released = True


def _find_no_leader() -> Server:
    raise PeerUnreachableError("no leader is known")
