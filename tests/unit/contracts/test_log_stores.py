"""Run the public store contract tests against the stores in `raft.stores`."""

import pytest

from raft.stores import InmemStore, LogCache, SegmentLog
from raft.testing.contracts import (
    CommitTrackingContract,
    LogStoreContract,
    MonotonicContract,
    RangeContract,
    StableStoreContract,
    SuffixReplacingContract,
)
from tests.unit.contracts.strict import OwnLogStoreContract


class TestInmemStore(
    OwnLogStoreContract,
    LogStoreContract,
    SuffixReplacingContract,
    RangeContract,
    CommitTrackingContract,
    StableStoreContract,
):
    @pytest.fixture
    def store(self):
        return InmemStore()


@pytest.mark.parametrize("capacity", [1, 16, 4096])
class TestLogCache(
    OwnLogStoreContract,
    LogStoreContract,
    SuffixReplacingContract,
    RangeContract,
    CommitTrackingContract,
):
    @pytest.fixture
    def store(self, capacity):
        return LogCache(capacity, InmemStore())


class TestSegmentLog(
    OwnLogStoreContract,
    LogStoreContract,
    SuffixReplacingContract,
    RangeContract,
    CommitTrackingContract,
    MonotonicContract,
):
    @pytest.fixture
    def store(self, tmp_path):
        self.parts = tmp_path / "log", InmemStore()
        self.log = SegmentLog(*self.parts)
        yield self.log
        self.log.close()

    def restarted(self, store):
        store.close()
        self.log = SegmentLog(*self.parts)
        return self.log
