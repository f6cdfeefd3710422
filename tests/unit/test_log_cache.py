"""Test `LogCache`, the in-memory cache in front of a log store."""

import pytest

from raft.interfaces import (
    CommitTrackingLogStore,
    LogStore,
    MaintainedStore,
    MeasuredStore,
    MonotonicLogStore,
    RangeLogStore,
    ReopenableStore,
    SuffixReplacingLogStore,
)
from raft.stores import InmemStore, LogCache
from raft.testing.contracts import entries

OPTIONAL = {
    SuffixReplacingLogStore: ("replace_suffix",),
    RangeLogStore: ("get_range",),
    MonotonicLogStore: ("is_monotonic",),
    CommitTrackingLogStore: ("stage_commit_index", "get_commit_index"),
    MaintainedStore: ("maintain",),
    MeasuredStore: ("stats",),
    ReopenableStore: ("reopen",),
}


class PlainStore:
    """A log store with nothing but what every log store has."""

    def __init__(self):
        below = InmemStore()
        self.first_index, self.last_index = below.first_index, below.last_index
        self.get_log, self.store_log = below.get_log, below.store_log
        self.store_logs, self.delete_range = below.store_logs, below.delete_range


def test_writes_and_reads_go_through():
    """Covers LOG-01 of tests/scenarios.md."""
    below = InmemStore()
    below.store_logs(entries(1, 32))
    cache = LogCache(16, below)

    cache.store_logs(entries(33, 34))

    assert (cache.first_index(), cache.last_index()) == (1, 34)
    assert below.get_range(33, 34, 1 << 20) == cache.get_range(33, 34, 1 << 20) == entries(33, 34)


@pytest.mark.parametrize("capacity", [0, -1])
def test_the_capacity_must_be_positive(capacity):
    with pytest.raises(ValueError, match="capacity must be positive"):
        LogCache(capacity, InmemStore())


@pytest.mark.parametrize("contract", OPTIONAL, ids=lambda contract: contract.__name__)
def test_exactly_the_optional_contracts_of_the_store_are_offered(contract):
    below = PlainStore()
    without: LogStore = LogCache(4, below)
    for name in OPTIONAL[contract]:
        setattr(below, name, lambda *_: "forwarded")
    cache = LogCache(4, below)

    assert not any(isinstance(without, optional) for optional in OPTIONAL)
    assert [optional for optional in OPTIONAL if isinstance(cache, optional)] == [contract]
    assert [optional for optional in OPTIONAL if isinstance(LogCache(4, cache), optional)] == [
        contract
    ]
    assert getattr(cache, OPTIONAL[contract][0])() == "forwarded"
