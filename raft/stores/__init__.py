"""Log store implementations: an in-memory store, a segment-file log, and `LogCache`."""

from raft.stores.cache import LogCache
from raft.stores.inmem import InmemStore
from raft.stores.segment_log import SegmentLog

__all__ = ["InmemStore", "LogCache", "SegmentLog"]
