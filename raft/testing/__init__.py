"""Utilities for testing Raft, its storage and transport back ends, and applications built on it."""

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
