"""Backward-compatible import path for `raft.engine.fsm.streams.CountingReader`."""

from raft.engine.fsm.streams import CountingReader

__all__ = ["CountingReader"]
