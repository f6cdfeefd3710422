"""Utilities for testing Raft, its storage and transport back ends, and applications built on it."""

from raft.testing.cluster import Cluster
from raft.testing.determinism import NotDeterministicError, check_interpreters

__all__ = ["Cluster", "NotDeterministicError", "check_interpreters"]
