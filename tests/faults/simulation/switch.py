"""A simulated cluster in which n1 and n2 get a new release, so that n3 leads the switch."""

from functools import partial
from itertools import count

from raft.testing.simulation.cluster import SimCluster
from raft.testing.simulation.machine import Program
from raft.testing.simulation.network import _MAX_LONG_DELAY
from raft.testing.simulation.runtime import Scheduler
from tests.faults.simulation.campaign.operations import transfer_to

OLD, NEW = Program(code=1, release="r1"), Program(code=2, release="r2")
SEEDS = range(3)


class Switch:
    """Three hosts with the default timeouts."""

    def __init__(self, seed):
        self.scheduler = Scheduler(seed)
        self.cluster = SimCluster(self.scheduler, lambda _: None)
        self.hosts = [self.cluster.add() for _ in range(3)]
        self.cluster.bootstrap(self.hosts)
        self.cluster.choose_program = lambda host: NEW if host.incarnation > 1 else OLD
        self.numbers = count()

    def write(self, host):
        def call(node):
            return node.call(b"%d" % next(self.numbers), 60)

        self.cluster.wait_for(lambda: isinstance(host.call(call, 60)[1], int), 60, "a write")

    def kill(self, host):
        killed = self.cluster.network.hosts.get(host.address)
        host.crash(is_power_failure=False)
        for transport in self.cluster.network.hosts.values():
            transport.reset_pipelines_to(host.address)
            # With TCP, a connection ends after its last request. The simulator's own notice may
            # overtake that, and misses the peers to which a new leader has no pipeline yet.
            if killed not in (None, transport):
                self.scheduler.call_later(_MAX_LONG_DELAY, partial(killed.hang_up, transport))

    def begin(self):
        n1, n2, n3 = self.hosts
        self.cluster.revive()
        # A leader that stops may seal the log itself, which would be another kind of switch.
        while (leader := self.cluster.wait_for(self.cluster.leader, 60, "a leader")) is not n3:
            leader.call(transfer_to(n3), 60)
            self.scheduler.sleep(0.5)
        for host in n1, n2:
            self.write(host)
            self.scheduler.sleep(0.5)  # until the leader knows that this stop needs no seal
            host.call(lambda node: node.shutdown().result(), 60)
            self.kill(host)
            self.write(n3)
            host.start()
            host.fsm.delay = 0.05
