"""Test that entries packed into one SQLite row behave as if each had its own row."""

import random

import pytest

from raft.errors import LogNotFoundError
from raft.stores import InmemStore
from raft.testing.contracts import entries
from raftsqlite import SQLiteStore, batches


def entries_of(store, last=700):
    found = {}
    for index in range(1, last + 1):
        try:
            found[index] = store.get_log(index)
        except LogNotFoundError:
            pass
    return found


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_any_changes_give_what_they_give_in_memory(tmp_path, seed):
    chance = random.Random(seed)
    plain = InmemStore()
    with SQLiteStore(tmp_path / "raft.db", unsafe_no_sync=True) as store:
        for term in range(1, 60):
            first = chance.randint(1, 300)
            last = first + chance.choice((0, 1, 5, 63, 300))
            logs = entries(first, last, term=term)
            if chance.random() < 0.2:  # a gap
                del logs[len(logs) // 2]
            change = chance.choice(("store", "store", "replace", "delete", "delete"))
            for each in (store, plain):
                if change == "store":
                    each.store_logs(logs)
                elif change == "replace":
                    each.replace_suffix(first, logs)
                else:
                    each.delete_range(first, last)
            assert (store.first_index(), store.last_index()) == (
                plain.first_index(),
                plain.last_index(),
            )
            if plain.last_index():
                begin = plain.first_index()
                assert store.get_range(begin, 700, 5000) == plain.get_range(begin, 700, 5000)
        assert entries_of(store) == entries_of(plain)


def test_entries_that_are_stored_together_are_one_row(tmp_path):
    with SQLiteStore(tmp_path / "raft.db") as store:
        store.store_logs(entries(1, 200))
        store.store_logs(entries(201, 201))

        assert store._database.read_row("SELECT count(*) FROM batches") == (2,)


def test_no_row_has_many_entries_or_much_data():
    many = [len(batch) for batch in batches.split_into_rows(entries(1, 600))]
    large = [len(batch) for batch in batches.split_into_rows(entries(1, 5, size=400_000))]
    largest = [len(batch) for batch in batches.split_into_rows(entries(1, 3, size=2 << 20))]

    assert (many, large, largest) == ([256, 256, 88], [2, 2, 1], [1, 1, 1])
    assert list(batches.split_into_rows([])) == []


def test_a_row_that_is_read_in_parts_is_decoded_once_until_it_changes(tmp_path, monkeypatch):
    decoded, unpack = [], batches.unpack_entries
    monkeypatch.setattr(batches, "unpack_entries", lambda row: decoded.append(row) or unpack(row))
    batches._decode_shared_row.cache_clear()
    with SQLiteStore(tmp_path / "raft.db", unsafe_no_sync=True) as store:
        for term in (1, 2):
            logs = entries(1, 100, term=term)
            store.store_logs(logs)
            decoded.clear()

            parts = [store.get_range(first, first + 9, 10**6) for first in range(1, 101, 10)]

            assert [log for part in parts for log in part] == logs
            assert len(decoded) == 1
