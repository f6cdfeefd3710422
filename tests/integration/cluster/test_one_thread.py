"""Test that the startup and a recovery call the state machine as normal service does."""

import decimal
import subprocess
import sys
import threading

import pytest

from raft import Config, Configuration, Raft, Server, VersionedFSM, recover_cluster
from raft.snapshots import FileSnapshotStore
from raft.transport import InmemTransport
from raftsqlite import SQLiteStore
from tests.integration.cluster.helpers import ANSWER

MEMBERS = Configuration([Server("n1", "n1:1")])


class Witness(VersionedFSM):
    version = 1

    def __init__(self):
        self.methods, self.conditions = set(), set()

    def note(self, method):
        self.methods.add(method)
        self.conditions.add((threading.current_thread(), decimal.getcontext().prec))
        return b""

    def use_version(self, version):
        self.note("use_version")

    def apply(self, log):
        self.note("apply")

    def snapshot(self):
        return self.note("snapshot")

    def restore(self, reader):
        self.note("restore")


@pytest.mark.parametrize("is_recovery", [False, True])
def test_all_methods_run_on_one_thread_without_the_callers_context(tmp_path, is_recovery):
    config, fsm = Config("n1", restore_committed_logs=True), Witness()
    with SQLiteStore(tmp_path / "raft.db") as store, decimal.localcontext(prec=3):
        stores = store, store, FileSnapshotStore(tmp_path)
        with Raft(config, Witness(), *stores, InmemTransport("n1:1")) as node:
            node.bootstrap_cluster(MEMBERS).result(ANSWER)
            node.call(b"x", ANSWER)
            node.snapshot().result(ANSWER)
            node.call(b"y", ANSWER)
            node.call(b"z", ANSWER)

        if is_recovery:
            recover_cluster(config, fsm, *stores, MEMBERS)
        else:
            with Raft(config, fsm, *stores, InmemTransport("n1:1")) as node:
                node.call(b"x", ANSWER)
                node.snapshot().result(ANSWER)

    assert fsm.methods == {"use_version", "restore", "apply", "snapshot"}
    assert [(thread.name, digits) for thread, digits in fsm.conditions] == [("raft-n1-fsm", 28)]


SHOP = """
import importlib, pickle
from raft.service.dev_node import open_dev_node

class Order:
    pass

class Shop(list):
    def apply(self, log):
        self.append(Order())
        return len(self)

    def snapshot(self):
        return pickle.dumps(list(self))

    def restore(self, reader):
        importlib.import_module("shop")
        self[:] = pickle.load(reader)

node = open_dev_node("data", Shop())

def buy():
    with node:
        print(node.call(b"buy"))
        node.snapshot().result()
"""


@pytest.mark.slow
def test_restore_can_use_the_module_that_opens_the_node_while_it_is_imported(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    command = [sys.executable, "-c", "import shop; shop.buy()"]

    printed = [subprocess.check_output(command, cwd=tmp_path, timeout=ANSWER) for _ in range(2)]

    assert printed == [b"1\n", b"2\n"]
