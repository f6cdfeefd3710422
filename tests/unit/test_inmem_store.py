"""Test the in-memory log store."""

import pytest

from raft.errors import LogNotFoundError
from raft.interfaces import oldest_log
from raft.stores import InmemStore
from raft.testing.contracts import entries


def test_the_oldest_entry_of_an_empty_store_is_an_error():
    """Covers LOG-03 of tests/scenarios.md."""
    with pytest.raises(LogNotFoundError):
        oldest_log(InmemStore())


def test_the_oldest_entry_is_the_one_of_the_lowest_index():
    """Covers LOG-04 of tests/scenarios.md."""
    store = InmemStore()
    store.store_logs(entries(1234, 1236))

    assert oldest_log(store).index == 1234


def test_the_oldest_entry_is_found_although_it_is_compacted_meanwhile():
    class Compacting(InmemStore):
        def first_index(self):
            first = super().first_index()
            if first == 1:
                self.delete_range(1, 4)
            return first

    store = Compacting()
    store.store_logs(entries(1, 9))

    assert oldest_log(store).index == 5


def test_an_entry_below_the_first_one_lowers_the_first_index():
    store = InmemStore()
    store.store_logs(entries(5, 6))

    store.store_logs(entries(3, 3))

    assert (store.first_index(), store.last_index()) == (3, 6)


def test_deleting_up_to_a_gap_finds_the_next_entry_beyond_it():
    store = InmemStore()
    store.store_logs(entries(1, 2) + entries(8, 9))

    store.delete_range(1, 2)
    assert (store.first_index(), store.last_index()) == (8, 9)
    store.store_logs(entries(1, 2))
    store.delete_range(8, 9)
    assert (store.first_index(), store.last_index()) == (1, 2)


def test_a_range_stops_before_a_gap():
    store = InmemStore()
    store.store_logs(entries(1, 2) + entries(4, 5))

    assert store.get_range(1, 5, 1 << 20) == entries(1, 2)
