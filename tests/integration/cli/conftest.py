"""A project folder with a small application, for the tests of `raft serve` and `raft recover`."""

import logging
import sys

import pytest

from examples.ports import free_address
from tests.integration.cli.hosts import hosts  # noqa: F401 - a fixture

SHOP = """
from raft import ExactlyOnce, open_node
from raft.shared import SharedMachine
from raftsqlite import SQLiteFSM


class Shop:
    sold = 0

    def apply(self, log):
        self.sold += int(log.data)
        return self.sold

    def query(self, question):
        return self.sold

    def snapshot(self):
        return b"%d" % self.sold

    def restore(self, reader):
        self.sold = int(reader.read())


class Renamed(Shop):
    pass


def insert(db, command):
    return db["sales"].insert({"count": int(command)}).last_pk


instance = Shop()
function = lambda: Shop()
wrapped = lambda: ExactlyOnce(Shop(), lifetime=5)
with_locks = lambda: SharedMachine(Shop())
database = lambda folder: SQLiteFSM(folder, insert)
fixed_database = lambda: SQLiteFSM("elsewhere", insert)
optional_folder = lambda folder=None: Shop() if folder is None else None
needs_more = lambda folder, more: Shop()
own_node = lambda: open_node("own", Shop(), "n1", {"n1": ADDRESS})
"""
VARIABLES = (
    "RAFT_APP HOST MEMBERS FOLDER SECRET_FILE RAFT_TLS RAFT_LISTEN RAFT_METRICS RAFT_CLIENTS"
    " RAFT_PRIORITY RAFT_REMOVE_DEAD_AFTER RAFT_MAX_BACKUP_AGE RAFT_CONFIG"
)


@pytest.fixture
def project(tmp_path, monkeypatch):
    """Work in a folder with the module `shop`. Return the address of its `own_node`."""
    address = free_address()
    (tmp_path / "shop.py").write_text(f"{SHOP}\nADDRESS = {address!r}\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    for name in VARIABLES.split():
        monkeypatch.delenv(name, raising=False)
    level = logging.getLogger("raft").level  # a development node changes it
    yield address
    logging.getLogger("raft").setLevel(level)
    sys.modules.pop("shop", None)
