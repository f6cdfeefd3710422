"""Trials for `--elections` runs: a running majority must find a leader that serves clients.

Raft guarantees that the server with the longest log in a majority can be elected. The rules around
Raft can take that away: disk-loss detection, feature versions and automatic handovers. Each trial
sets up a situation in which one of those rules decides, and waits for the cluster to serve again.
"""

from collections.abc import Callable, Sequence
from functools import partial

from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.disk import DiskContent
from raft.testing.simulation.machine import Program
from raft.testing.simulation.runtime import SimulationError
from tests.faults.simulation.campaign.data_loss import TrialSetup
from tests.faults.simulation.campaign.isolation import ClientTrials, delay
from tests.faults.simulation.campaign.operations import (
    Action,
    Operations,
    add_voter,
    transfer_to_anybody,
)

_CURRENT_PROGRAM, _OLD_PROGRAM = Program(2), Program(1)
_CALL_TIMEOUT = 4.0
_PROPAGATION_SECONDS = 2.0  # fault-free seconds until all servers know each other's data directory
_WRITE_SECONDS = 0.2  # seconds that a trial waits so that clients can write
# Seconds allowed for the cluster to serve again. Covers the ten heartbeat timeouts of the
# non-member check, and many contested elections.
_RECOVERY_TIMEOUT = 30.0
_ELECTION_SECONDS = 3.0  # seconds given to a server to attempt an election that must fail
# Election timeouts for which an outdated server must leave the election to the others.
_PRECEDENCE_TIMEOUTS = 4
_MIN_CLOCK_STEP, _MAX_CLOCK_STEP = 6.0, 60.0  # seconds; too short to expire a client session
_CLOCK_STEP_SECONDS = 1.0  # seconds for which calls are checked after a clock step
_SLOW_VOTE_TIMEOUTS = 3  # election timeouts that a slow disk needs to store a vote
_INTERRUPTION_SECONDS = 0.1  # about the time that all steps of a promotion take
_LAG_SECONDS = 3.0  # seconds until a server reports that its state machine hangs


class ElectionTrials(ClientTrials):
    """Trials in which only one particular server can lead or take over. Run on the nemesis task."""

    _command_prefix = b"e"

    def __init__(
        self, cluster: SimCluster, operations: Operations, repair: Callable[[], None]
    ) -> None:
        """`repair` is a callback that undoes all faults."""
        super().__init__(cluster, operations, repair)
        self._setup = TrialSetup(cluster, operations, repair)
        self._outdated: list[SimServer] = []
        cluster.choose_program = lambda server: (
            _OLD_PROGRAM if server in self._outdated else _CURRENT_PROGRAM
        )
        self.weighted_faults = [
            (30, self.elect_rebuilt_voter),
            (15, self.refuse_voter_wiped_again),
            (30, self.pass_log_on),
            (15, self.prefer_current_program),
            (15, self.step_clock_of_sole_voter),
            (15, self.transfer_beside_replica),
            (15, self.elect_with_slow_disks),
            (25, self.add_wiped_server),
            (30, self.swap_disks),
            (15, self.add_voter_at_wrong_address),
        ]

    def repair(self) -> None:
        """Stop the outdated servers, so that they restart with the current program."""
        while self._outdated:
            self._outdated.pop().crash()

    def _shuffled_voters(self, count: int) -> list[SimServer]:
        """Resize the cluster, and return its voters with the leader first. Empty on failure."""
        if self._setup.resize_cluster(count) is None:
            return []
        if (leader := self._setup.wait_until_stable(_PROPAGATION_SECONDS)) is None:
            return []
        others = [each for each in self._targets.voters(leader) if each is not leader]
        return [leader, *self._scheduler.rng.sample(others, len(others))]

    def _write_only_to(self, side: Sequence[SimServer], crashing: Sequence[SimServer]) -> None:
        """Let the leader `side[0]` replicate entries to `side` alone, then crash some servers."""
        self._cluster.cut_off(side)
        side[0].call(lambda node: node.barrier(_WRITE_SECONDS), _CALL_TIMEOUT)
        self._scheduler.sleep(_WRITE_SECONDS)
        for server in crashing:
            server.crash()
        self._cluster.network.heal()

    def _expect_write(self, server: SimServer, why: str) -> None:
        what = f"a write on {server}, while {why}"
        self._cluster.wait_for(partial(self.write, server), _RECOVERY_TIMEOUT, what)

    # ---- a voter that was rebuilt while another was down ----

    def elect_rebuilt_voter(self) -> bool:
        """Make a rebuilt voter depend on the vote of a server that has missed the rebuild."""
        if not (voters := self._rebuild_unnoticed(has_witness=self._scheduler.pick(4) > 0)):
            return False
        leader, helper, rebuilt, third, absent = voters
        if self._scheduler.pick(2):
            self._operations.compact(rebuilt)
        self._write_only_to([leader, helper, rebuilt], crashing=[leader, helper])
        if self._scheduler.pick(2):
            rebuilt.crash()
        for server in (rebuilt, third, absent):
            server.start()
        self._expect_write(absent, f"the rebuilt {rebuilt} has the longest log")
        return True

    def refuse_voter_wiped_again(self) -> bool:
        """Wipe a rebuilt voter again, and let it copy the leader's log. It must not get a vote."""
        if not (voters := self._rebuild_unnoticed(has_witness=True)):
            return False
        leader, helper, rebuilt, _, absent = voters
        admitted_at = leader.disk.last_entry().index
        rebuilt.restart_with_data_loss()
        self._setup.wait_until(lambda: rebuilt.disk.last_entry() >= leader.disk.last_entry())
        self._write_only_to([leader, helper, rebuilt], crashing=[leader, helper])
        absent.start()
        self._scheduler.sleep(_ELECTION_SECONDS)
        if rebuilt.node is not None and rebuilt.node._core.membership.latest_index > admitted_at:
            return False  # the leader had already begun to readmit it
        lost = None if rebuilt.node is None else rebuilt.node._core.elections.last_lost_round
        if rebuilt.is_leader() or (lost is not None and lost.votes > 1):
            self._cluster.invariants.fail(f"election: {rebuilt} got a vote although it was wiped")
        return True

    def _rebuild_unnoticed(self, *, has_witness: bool) -> list[SimServer]:
        """Rebuild the third of five voters while the fifth is down. Return them, or [] on failure.

        Unless `has_witness` is set, the fourth crashes too, before the third is added again.
        """
        if not (voters := self._shuffled_voters(5)):
            return []
        leader, _, rebuilt, third, absent = voters
        absent.crash()
        if not _succeeds(leader, lambda node: node.remove_server(rebuilt.id).result(2.0)):
            return []
        rebuilt.reset_disk()
        rebuilt.start()
        if self._scheduler.pick(2):
            self._operations.compact(leader)  # so the rebuilt server needs a snapshot
        if not has_witness:
            third.crash()
        catch_up = has_witness and self._scheduler.pick(2) > 0
        if not _succeeds(leader, add_voter(rebuilt, catch_up=catch_up)):
            return []
        end = leader.disk.last_entry()
        has_caught_up = self._setup.wait_until(lambda: rebuilt.disk.last_entry() > end)
        return voters if has_caught_up and leader.is_leader() else []

    # ---- slow disks ----

    def elect_with_slow_disks(self) -> bool:
        """Crash the leader while the others need longer than a round to store their votes."""
        voters = self._shuffled_voters(3 if self._scheduler.pick(2) else 5)
        if not voters or voters[0].config.pre_vote_disabled:
            return False
        leader, *others = voters
        for server in others[self._scheduler.pick(2) :]:
            server.disk.vote_seconds = _SLOW_VOTE_TIMEOUTS * server.config.election_timeout
        leader.crash()
        self._expect_write(others[0], "votes are slow to store")
        return True

    # ---- promotions ----

    def add_wiped_server(self) -> bool:
        """Give a wiped member a vote without removing it. After a success, that vote must count."""
        pick = self._scheduler.pick
        if not (voters := self._shuffled_voters(3 if pick(2) else 5)):
            return False
        leader, wiped, *others = voters
        if pick(2):
            wiped.restart_with_data_loss()
        elif self._demote_and_hear_from(leader, wiped):
            wiped.reset_disk()
            if pick(2):
                wiped.start()
        else:
            return False
        self._scheduler.sleep(pick(2) * _WRITE_SECONDS)
        if not pick(3):  # another leader must cope with a promotion that is half done
            leader.call(add_voter(wiped), _INTERRUPTION_SECONDS * self._scheduler.rng.random())
            leader.crash()
            leader.start()
            wiped.start()
            self._expect_write(others[0], "a promotion was interrupted")
            return True
        if not _succeeds(leader, add_voter(wiped, catch_up=wiped.is_up() and pick(2) > 0)):
            return False
        wiped.disk.content.was_replaced = False
        wiped.start()
        for server in self._scheduler.rng.sample([leader, *others], len(voters) // 2):
            server.crash()
        self._expect_write(wiped, f"{wiped} was reported to have a vote")
        return True

    def swap_disks(self) -> bool:
        """Let two disks serve one voter in turn, as if it were unmounted, or were two machines.

        Each gets writes that only a bare majority has. In the end, the vote must return by itself.
        """
        rng = self._scheduler.rng
        if not (voters := self._shuffled_voters(rng.choice([3, 5]))):
            return False
        victim, *others = rng.sample(voters, len(voters))
        spare = DiskContent()
        for _ in range(rng.randint(1, 4)):
            victim.crash()
            spare, mounted = victim.disk.content, spare
            victim.reset_disk()
            victim.disk.content, mounted.was_replaced = mounted, True
            victim.start()
            self._scheduler.sleep(rng.uniform(0.0, _ELECTION_SECONDS))
            side = rng.sample(others, len(voters) // 2)
            self._write_only_to([*side, victim], crashing=side[: rng.randrange(2)])
            side[0].start()
        if leader := self._cluster.leader():  # which readmits each disk only once
            leader.crash()
            leader.start()
        self._expect_write(victim, "its disks were swapped")
        self._cluster.wait_for(partial(_is_ready, victim), _RECOVERY_TIMEOUT, f"a ready {victim}")
        victim.disk.content.was_replaced = False
        for server in rng.sample(others, len(voters) // 2):
            server.crash()
        self._expect_write(victim, f"{victim} was ready")
        return True

    def _demote_and_hear_from(self, leader: SimServer, server: SimServer) -> bool:
        """Demote a voter, and restart it so that the leader learns its incarnation again."""
        if not _succeeds(leader, lambda node: node.demote_voter(server.id).result(2.0)):
            return False
        server.reset_disk()
        server.start()
        return self._setup.wait_until_stable() is leader

    def add_voter_at_wrong_address(self) -> bool:
        """Add or move a voter to an address where nothing runs, while no majority can spare it."""
        if not (voters := self._shuffled_voters(1 + self._scheduler.pick(3))):
            return False
        leader, *others = voters
        server_id = others[0].id if len(others) == 1 else "mistyped"
        if len(others) == 2:
            others[0].crash()
            self._scheduler.sleep(_ELECTION_SECONDS)
        _succeeds(leader, lambda node: node.add_voter(server_id, "nowhere:1", 0, 1.0).result(3.0))
        self._expect_write(leader, f"{server_id} was to be added at a wrong address")
        return True

    # ---- a program that is too old ----

    def pass_log_on(self) -> bool:
        """Leave a bare majority running, in which only outdated servers have the newest entries."""
        pick = self._scheduler.pick
        voters = self._shuffled_voters(3 if pick(2) else 5)
        minority = len(voters) // 2
        crashing, survivors = voters[:minority], voters[minority:]
        if not voters or not self._downgrade(outdated := survivors[: 1 + pick(minority)]):
            return False
        if pick(2):
            self._cluster.cut_off([survivors[-1]])
            for server in outdated:
                self._operations.compact(server)
        self._write_only_to([*crashing, *outdated], crashing)
        self._expect_write(survivors[-1], f"the outdated {outdated[0]} has the longest log")
        return True

    def prefer_current_program(self) -> bool:
        """Check that an outdated server with the longest log lets the others elect a leader."""
        voters = self._shuffled_voters(5)
        if not voters or not self._downgrade(voters[1:2]):
            return False
        leader, outdated, *others = voters
        term = outdated.last_leader_term
        self._write_only_to([leader, outdated], crashing=[leader])
        if self._scheduler.pick(2):
            self._cluster.cut_off(others[:1])  # so the others cannot finish their election yet
        self._scheduler.sleep(_PRECEDENCE_TIMEOUTS * outdated.config.election_timeout)
        if outdated.last_leader_term != term:
            raise SimulationError(f"the outdated {outdated} did not wait for a better candidate")
        self._cluster.network.heal()
        self._expect_write(others[0], f"{outdated} is outdated")
        return True

    def _downgrade(self, servers: Sequence[SimServer]) -> bool:
        """Restart servers with the old program. Return True once each has stopped applying."""
        leader = self._cluster.leader()
        self._outdated += servers
        for server in servers:
            server.crash()
            server.start()
        has_stopped = self._setup.wait_until(lambda: all(map(_is_too_old, servers)))
        return has_stopped and leader is not None and self._setup.wait_until_stable() is leader

    # ---- handovers ----

    def step_clock_of_sole_voter(self) -> bool:
        """Step a sole voter's wall clock. A new term must begin, and every call must succeed."""
        scheduler = self._scheduler
        voters = self._shuffled_voters(1)
        if not voters or (process := voters[0].process) is None or not self.write(voters[0]):
            return False
        server, term = voters[0], voters[0].last_leader_term
        step = scheduler.rng.uniform(_MIN_CLOCK_STEP, _MAX_CLOCK_STEP)
        process.wall_offset += step if scheduler.pick(2) else -step
        until = scheduler.now + _CLOCK_STEP_SECONDS
        while (began := scheduler.now) < until:
            if not self.write(server) or scheduler.now - began > server.config.election_timeout:
                raise SimulationError(f"a call on {server} failed or waited after a clock step")
        if server.last_leader_term == term:
            raise SimulationError(f"{server} began no new term after a clock step")
        return True

    def transfer_beside_replica(self) -> bool:
        """Transfer leadership while all other voters lag, and only a non-voter is healthy."""
        if not (voters := self._shuffled_voters(3)):
            return False
        leader, *followers = voters
        replica = self._setup.spare_server(voters)
        if not _succeeds(
            leader, lambda node: node.add_nonvoter(replica.id, replica.address).result(2.0)
        ):
            return False
        delay(followers, float("inf"))
        self._scheduler.sleep(_LAG_SECONDS)
        _, outcome = leader.call(transfer_to_anybody, _CALL_TIMEOUT)
        delay(followers, 0.0)
        if "cannot find peer" in str(outcome):
            raise SimulationError(f"{leader} found no successor beside {replica}: {outcome}")
        return True


def _succeeds(server: SimServer, action: Action) -> bool:
    has_ended, outcome = server.call(action, _CALL_TIMEOUT)
    return has_ended and not isinstance(outcome, Exception)


def _is_ready(server: SimServer) -> bool:
    return server.node is not None and server.node.is_ready()


def _is_too_old(server: SimServer) -> bool:
    return "too old" in str(server.call(Raft.explain, _CALL_TIMEOUT)[1])
