"""A simulated cluster for a story, and callers who remember what each later read must show."""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from raft.config import Config
from raft.errors import NotAppliedError, RaftError
from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.machine import NO_MARK, unpack_state
from raft.testing.simulation.runtime import Scheduler, SimulationError
from raft.testing.simulation.transport import SimTransport
from tests.faults.simulation.campaign.operations import add_voter, transfer_to
from tests.faults.simulation.campaign.scenario import TIMEOUT
from tests.faults.simulation.worlds import quick

STEP_SECONDS = 30.0  # within which each step of a story must succeed
_REQUEST_SECONDS = TIMEOUT / 2
_RECORD_SECONDS = 3 * TIMEOUT  # until all servers know each other's disks


class WrongReadError(SimulationError):
    """A linearizable read contradicts what callers were told before it began."""


class Ledger:
    """Judges only by what callers see, so it also works where the invariants do not hold."""

    def __init__(self) -> None:
        self.acknowledged: set[bytes] = set()  # or shown by a read
        self.refused: set[bytes] = set()
        self.replaceable: set[bytes] = set()  # the commands that a user's restore may undo
        self.is_restoring = self.is_restored = False

    def begin_read(self, reader: str) -> Callable[[bytes, list[bytes]], None]:
        """Return a function that checks the read's result: a restore's mark, and the commands."""
        expected, was_restored = set(self.acknowledged), self.is_restored

        def check(mark: bytes, commands: list[bytes]) -> None:
            missing = expected - set(commands) - (set() if mark == NO_MARK else self.replaceable)
            for problem, found in {
                "lacks the acknowledged": missing,
                "has the refused": self.refused & set(commands),
                "has twice": {each for each, count in Counter(commands).items() if count > 1},
                "lacks": {b"the restore"} if was_restored and mark == NO_MARK else set(),
            }.items():
                if found:
                    names = ", ".join(sorted(each.decode() for each in found))
                    raise WrongReadError(f"a read at {reader} {problem} {names}")
            self.acknowledged.update(commands)
            self.is_restored |= mark != NO_MARK

        return check


class World:
    """The actions of stories. Each leaves a line in the trace, which a failure prints."""

    def __init__(self, seed: int) -> None:
        self.scheduler = Scheduler(seed)
        self.cluster = SimCluster(self.scheduler, self._configure)
        self.cluster.session_lifetime = 10_000.0
        self.ledger, self.sleep, self.note = Ledger(), self.scheduler.sleep, self.scheduler.note
        self.settings: dict[str, Any] = {"max_append_entries": 2}  # which stands for a long log
        self.hosts: list[SimServer] = []
        self._writes = 0

    def _configure(self, config: Config) -> None:
        quick(config)
        for name, value in self.settings.items():
            setattr(config, name, value)

    # ---- the operator ----

    def add_hosts(self, count: int) -> list[SimServer]:
        """Add stopped hosts with empty disks."""
        self.hosts += (hosts := [self.cluster.add() for _ in range(count)])
        return hosts

    def start_calmly(self, count: int = 3, *, founders: int = 3) -> list[SimServer]:
        """Start a cluster that the first host leads, write, and add the hosts after `founders`."""
        first, *_ = hosts = self.add_hosts(count)
        self.cluster.bootstrap(hosts[:founders])
        self.cluster.revive()
        self.lead_with(first)
        for _ in range(5):
            self.write(first)
        for host in hosts[founders:]:
            self.ask(first, f"add {host} as a voter", add_voter(host))
        self.sleep(_RECORD_SECONDS)
        while not first.is_leader():  # one long delay of the network can depose a pair's leader
            self.lead_with(first)
            self.sleep(_RECORD_SECONDS)
        return hosts

    def lead_with(self, host: SimServer) -> None:
        """Transfer leadership until `host` has it."""
        while (leader := self.leader()) is not host:
            self.ask(leader, f"hand over to {host}", transfer_to(host))
            self.sleep(TIMEOUT / 4)

    def ask(self, host: SimServer, what: str, action: Callable[[Raft], object]) -> object:
        """Make an administrative request, and return its result or its error."""
        self.note(f"ask {host} to {what}")
        return host.call(action, STEP_SECONDS)[1]

    def isolate(self, host: SimServer) -> None:
        """Cut a host off from all others, and reconnect any other."""
        self.note(f"isolate {host}")
        self.cluster.cut_off([host])

    def reconnect(self) -> None:
        """End a partition."""
        self.note("reconnect all")
        self.cluster.network.heal()

    def cut_power(self, *hosts: SimServer) -> None:
        """Stop some hosts at once. Their peers notice it only when they start again."""
        for host in hosts:
            host.crash(is_power_failure=True)

    def start(self, *hosts: SimServer) -> None:
        """Start those of some hosts that are down."""
        for host in hosts:
            if not host.is_up():
                host.crash()
                for peer in self.cluster.network.hosts.values():
                    if isinstance(peer, SimTransport):
                        peer.reset_pipelines_to(host.address)
                host.start()

    def corrupt(self, host: SimServer, index: int) -> None:
        """Make an entry of a stopped host fail its checksum."""
        self.note(f"corrupt entry {index} of {host}")
        host.disk.corrupt_entry(index)

    def wipe(self, host: SimServer, *founders: SimServer) -> None:
        """Empty the disk of a member, and bootstrap it again if `founders` are given."""
        self.note(f"wipe {host}")
        host.reset_disk()
        host.disk.content.was_replaced = True
        if founders:
            self.cluster.bootstrap([host], members=founders)

    def leader(self) -> SimServer:
        """Wait for a leader, and return it."""
        return self.cluster.wait_for(self.cluster.leader, STEP_SECONDS, "a leader")

    def wait(self, predicate: Callable[[], object], interval: float = 0.05) -> None:
        """Wait for a step of the story."""
        until = self.scheduler.now + STEP_SECONDS
        while not predicate():
            if self.scheduler.now > until:
                raise SimulationError(f"the story does not go on: {self.cluster.describe()}")
            self.sleep(interval)

    # ---- callers ----

    def write(self, host: SimServer, timeout: float = _REQUEST_SECONDS) -> bool:
        """Send a new command with `call`, and return True if it was acknowledged."""
        return self._send(host, lambda node, command: node.call(command, timeout), 2 * timeout)

    def apply(self, host: SimServer, within: float | None = None) -> bool:
        """Like `write`, with `apply`."""
        return self._send(
            host, lambda node, command: node.apply(command, within=within).result(), STEP_SECONDS
        )

    def _send(self, host: SimServer, send: Callable[[Raft, bytes], object], seconds: float) -> bool:
        self._writes += 1
        command, ledger = b"write-%d" % self._writes, self.ledger
        if ledger.is_restoring:
            ledger.replaceable.add(command)

        def call(node: Raft) -> bool:
            try:
                send(node, command)
            except NotAppliedError:
                self.note(f"{host} refuses {command.decode()}")
                ledger.refused.add(command)
                return False
            self.note(f"{host} acknowledges {command.decode()}")
            ledger.acknowledged.add(command)
            return True

        return host.call(call, seconds)[1] is True

    def read(self, host: SimServer) -> bool:
        """Check a linearizable read, and return False if it has no result."""
        check, fsm = self.ledger.begin_read(host.id), host.fsm

        def query(node: Raft) -> tuple[bytes, list[bytes]] | None:
            with suppress(RaftError, TimeoutError):
                if host.config.lease_reads:
                    node.read_barrier(lease=True).result(_REQUEST_SECONDS)
                    return fsm.mark, fsm.commands()
                mark, logs = unpack_state(node.query(b"", _REQUEST_SECONDS))
                return mark, [each.data for each in logs]
            return None

        result = host.call(query, 2 * _REQUEST_SECONDS)[1]
        if isinstance(result, Exception):
            raise result
        if result is not None:
            check(*result)
        return result is not None

    def use(self, seconds: float) -> bool:
        """Write on each leader and read on each host. Return True once two hosts have read."""
        until = self.scheduler.now + seconds
        while self.scheduler.now < until:
            leaders = [each for each in self.hosts if each.is_leader()]
            for host in sorted(leaders, key=lambda each: -each.last_leader_term):
                self.write(host)
            led = [each for each in self.hosts if each.is_up() and each.node.leader_with_id()[1]]
            if sum(map(self.read, led)) > 1:
                return True
            self.sleep(TIMEOUT / 4)
        return False
