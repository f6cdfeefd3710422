"""Whole clusters of the shipped code, one task at a time, everything from one seed.

`runtime` has the scheduler and the simulated `Runtime`, `primitives` its locks and queues,
`network` and `disk` the twins of transport and stores, `cluster` nodes that crash and come back,
`scenario` what happens to them, `service` and `programs` what is added by `--service`. `python -m
raft.testing.simulation --help` replays a seed. Needs `greenlet` (the extra `simulation`).
`simulate` runs your own state machine in such clusters.
"""

from raft.testing.simulation.user_machine import simulate

__all__ = ["simulate"]
