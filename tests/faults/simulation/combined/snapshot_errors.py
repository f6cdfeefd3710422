"""Exceptions with long texts from the user's `snapshot` and `persist`."""

from raft.testing.simulation.cluster import SimCluster
from tests.faults.simulation.campaign.faults import FaultGroup

# Characters of one and of four bytes, and some that need an escape.
_PIECES = "row ", "\N{GRINNING FACE}", "\0\n", "\udc80"
_REPEATS = 600, 5_000, 70_000
_SECONDS = 1.0  # enough for a snapshot, and for its failure to reach the message headers


class _VerboseError(Exception):
    def __repr__(self) -> str:
        return str(self)  # the default would escape the text


class SnapshotErrors(FaultGroup):
    """Makes snapshots fail. A server reports that to its peers until another snapshot succeeds."""

    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(cluster)
        self.weighted_faults = [(1, self.raise_in_snapshots)]

    def repair(self) -> None:
        """Take a snapshot on a leader whose last one has failed, because rollouts wait for that."""
        leader = self._cluster.leader()
        if leader is not None and leader.node._core.snapshotter.failure:
            leader.call(lambda node: node.snapshot(), _SECONDS)

    def raise_in_snapshots(self) -> None:
        """Break the snapshots of all servers for a while, which includes a change of leader."""
        rng = self._scheduler.rng
        machines = {server: server.fsm for server in self._cluster.live_servers()}
        for server, fsm in machines.items():
            error = _VerboseError(rng.choice(_PIECES) * rng.choice(_REPEATS))
            fsm.errors = {rng.choice(("snapshot", "persist")): error}
            server.call(lambda node: node.snapshot().result(_SECONDS), _SECONDS)
        self._scheduler.sleep(_SECONDS)
        self._targets.leader().call(lambda node: node.leadership_transfer().result(), _SECONDS)
        for fsm in machines.values():
            fsm.errors = {}
