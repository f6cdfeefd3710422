"""Deterministic simulation of whole clusters, running the real Raft code in virtual time.

One task runs at a time, and a single seed determines every scheduling decision and fault. Use
`simulate` to test your own state machine, or `python -m raft.testing.simulation` to run or replay
seeds. Requires `greenlet` (install the `simulation` extra).

- `runtime` and `primitives`: the scheduler, and simulated locks and queues.
- `network`, `transport` and `disk`: the simulated network and storage.
- `cluster`: servers that crash and restart.
- `random_faults`: one complete run, with clients, faults and final checks.
"""

from raft.testing.simulation.user_machine import simulate

__all__ = ["simulate"]
