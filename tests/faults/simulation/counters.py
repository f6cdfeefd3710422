"""A simulated cluster of counters, whose hosts can go wrong or run other code."""

import random
from itertools import count

from raft.testing.simulation.cluster import SimCluster
from raft.testing.simulation.machine import MarkedFSM, Program
from raft.testing.simulation.runtime import Scheduler
from tests.faults.simulation.campaign.operations import transfer_to


class Counters:
    """`total` is the number of acknowledged commands. The `odd` hosts raise instead of counting.

    `result` computes a command's result from the machine and a random generator. `hashed` says how
    states are compared: by "snapshot", by "digest", or "none". With "zone" and "bit", snapshots of
    equal states have other bytes, and with "order" their bytes have another order.
    """

    def __init__(self, seed, size=3, release="r1", result=None, hashed="snapshot", has_query=True):
        world, rng = self, random.Random(seed)
        self.odd, self.release, self.total = set(), {}, 0
        self.broken = {}  # by host: the method that raises
        self.applied_by = set()  # the releases that have applied a command
        self._numbers = count()

        class Machine(MarkedFSM):
            total = 0

            def __init__(self, on_apply, *hooks):
                super().__init__(on_apply, *hooks)
                self.host = on_apply.__self__.id

            def apply(self, log):
                world.applied_by.add(world.release.get(self.host, release))
                if self.host in world.odd:
                    raise FileNotFoundError("price")
                self.total += 1
                return result(self, rng) if result else self.total

            def query(self, question):
                return self.total

            def snapshot(self):
                self._raise_if_broken("snapshot")
                is_third = self.host == "n3"
                padding = {
                    "zone": b" " * is_third,
                    "bit": b" " * rng.randrange(2),
                    "order": b" \n" if is_third else b"\n ",
                }
                return b"%d" % self.total + padding.get(hashed, b"")

            def restore(self, reader):
                self._raise_if_broken("restore")
                self.total = int(reader.read())

            def _raise_if_broken(self, method):
                if world.broken.get(self.host) == method:
                    raise ValueError(f"{method} is broken")

        if hashed == "digest":
            Machine.digest = lambda self: b"%d" % self.total
        if hashed == "none":
            Machine.digest = lambda self: 1 / 0  # like a state that is too large
        if not has_query:
            Machine.query = None
        self.scheduler = Scheduler(seed)
        self.cluster = cluster = SimCluster(self.scheduler, self._configure)
        cluster.machines = Machine, Machine
        cluster.choose_program = lambda host: Program(release=self.release.get(host.id, release))
        self.hosts = [self.add() for _ in range(size)]
        cluster.bootstrap(self.hosts)

    def _configure(self, config):
        config.trailing_logs = 5

    def add(self):
        host = self.cluster.add()
        host.disk.on_store = lambda *_: None  # the oracle cannot read these snapshots
        return host

    def leader(self):
        return self.cluster.wait_for(self.cluster.leader, 60, "a leader")

    def begin(self, leader):
        """Start the hosts with this leader, and wait until all have applied a first command."""
        self.cluster.revive()
        while (found := self.leader()) is not leader:
            found.call(transfer_to(leader), 60)
            self.scheduler.sleep(0.5)
        self.write(leader)
        self.scheduler.sleep(2)

    def call(self, host, timeout=30):
        """Return the result of a command, or its exception."""
        command = b"%d" % next(self._numbers)
        is_done, result = host.call(lambda node: node.call(command, timeout), timeout + 10)
        assert is_done
        return result

    def write(self, host, times=1):
        for _ in range(times):
            result = self.call(host)
            assert type(result) is ValueError or not isinstance(result, Exception), result
            self.total += 1

    def read(self, host):
        return host.call(lambda node: node.query(b"", 30), 40)[1]

    def standing_by(self):
        return {i.id for i in self.cluster.live_servers() if i.node._core.fsm.standby()}

    def await_readiness(self, host):
        self.cluster.wait_for(lambda: host.node and host.node.is_ready(), 60, f"a ready {host}")

    def restart(self, host, *, is_clean=True):
        if is_clean:
            host.call(lambda node: node.shutdown().result(), 120)
        host.crash()
        host.start()
        self.await_readiness(host)

    def diverge(self, odd):
        """Let a host skip three commands, and return the seconds until it stands by."""
        self.odd = {odd.id}
        self.write(self.hosts[0], 3)
        began = self.scheduler.now
        self.cluster.wait_for(lambda: odd.id in self.standing_by(), 30, "a verdict")
        seconds = self.scheduler.now - began
        self.scheduler.sleep(3)
        return seconds

    def assert_served(self):
        for host in self.cluster.live_servers():
            self.write(host)
            assert self.read(host) == self.total
