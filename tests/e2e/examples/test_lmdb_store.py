"""Run the store contract tests against the example LMDB store."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from examples.lmdb_store import LMDBStore
from raft.testing.contracts import LogStoreContract, StableStoreContract, StrictContract


class TestLMDBStore(StrictContract, LogStoreContract, StableStoreContract):
    @pytest.fixture
    def store(self, tmp_path: Path) -> Iterator[LMDBStore]:
        with closing(LMDBStore(tmp_path)) as store:
            yield store
