"""Utilities for testing Raft, its storage and transport back ends, and applications built on it.

Besides the names below, these modules are for users:

- `raft.testing.simulation`: runs your state machine under faults. To watch simulated clusters crash
  and recover, run `python -m raft.testing.simulation`.
- `raft.testing.contracts`, `raft.testing.transport_contract`: check your own store or transport.
- `raft.testing.linearizability`: its `violations` checks that recorded calls are linearizable.
- `raft.testing.fsm`: `RecordingFSM` and `BatchingRecordingFSM` record what a node applies.
- `raft.testing.script`, `raft.testing.manual`: drive one node step by step.

Another thread writes a node's log records, so call `raft.logs.flush(5)` before you read them. A
program with one thread can call `raft.logs.write_directly()` instead.
"""

from raft.testing.clock import skip_time
from raft.testing.cluster import Cluster
from raft.testing.determinism import NotDeterministicError, check_interpreters
from raft.testing.replay import ReplayError, check_replay

__all__ = [
    "Cluster",
    "NotDeterministicError",
    "ReplayError",
    "check_interpreters",
    "check_replay",
    "skip_time",
]
