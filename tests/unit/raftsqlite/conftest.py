"""Fixtures that provide a fresh `SQLiteStore` in a temporary directory."""

import pytest

from raftsqlite import SQLiteStore


@pytest.fixture
def path(tmp_path):
    return tmp_path / "raft.db"


@pytest.fixture
def store(path):
    with SQLiteStore(path) as store:
        yield store
