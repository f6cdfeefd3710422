"""Test the snapshot stores other than `FileSnapshotStore`."""

import pytest

from raft.errors import SnapshotError
from raft.interfaces import SnapshotSink, SnapshotStore
from raft.snapshots import DiscardSnapshotStore, FileSnapshotStore, InmemSnapshotStore
from raft.testing.contracts import CONFIGURATION, begin_snapshot, take_snapshot


@pytest.mark.parametrize("make", [FileSnapshotStore, InmemSnapshotStore, DiscardSnapshotStore])
def test_store_and_sink_offer_their_contracts(make, tmp_path):
    """Covers SST-01, SST-02 and SST-03 of tests/scenarios.md."""
    store: SnapshotStore = make(tmp_path) if make is FileSnapshotStore else make()
    sink: SnapshotSink = store.create(1, 10, 3, CONFIGURATION, 2)

    sink.cancel()
    for contract, found in ((SnapshotStore, store), (SnapshotSink, sink)):
        methods = {name for name in vars(contract) if not name.startswith("_")}
        assert methods <= set(dir(found))


def test_an_older_snapshot_finished_late_does_not_replace_a_newer_one():
    store = InmemSnapshotStore()
    late = begin_snapshot(store, 10, 3)
    newest = take_snapshot(store, 20, 3, [])

    late.close()

    assert [meta.id for meta in store.list()] == [newest]


def test_discarded_snapshots_cannot_be_listed_or_opened():
    store = DiscardSnapshotStore()

    sink = begin_snapshot(store, 10, 3)
    assert sink.write(b"data") == 4
    sink.close()
    sink.cancel()

    assert sink.id() == "discard"
    assert store.list() == []
    with pytest.raises(SnapshotError, match="this store keeps no snapshots"):
        store.open("discard")
    with pytest.raises(SnapshotError, match="unsupported snapshot version"):
        store.create(2, 10, 3, CONFIGURATION, 2)
