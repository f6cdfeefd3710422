"""Run the public snapshot store contract tests against the stores in `raft.snapshots`."""

import pytest

from raft.snapshots import FileSnapshotStore, InmemSnapshotStore
from raft.testing.contracts import SnapshotStoreContract


class TestFileSnapshotStore(SnapshotStoreContract):
    """Covers SST-05, SST-06 and SST-10 of tests/scenarios.md."""

    @pytest.fixture
    def store(self, tmp_path):
        self.base = tmp_path
        return FileSnapshotStore(tmp_path, retain=3)

    def restarted(self, store):
        return FileSnapshotStore(self.base, retain=3)


class TestInmemSnapshotStore(SnapshotStoreContract):
    """Covers SST-11 and SST-12 of tests/scenarios.md."""

    @pytest.fixture
    def store(self):
        return InmemSnapshotStore()
