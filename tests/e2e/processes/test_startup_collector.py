"""Test that `raft serve` collects garbage less often during its start than while it serves."""

import gc
import os

import pytest

from raft import RaftClient
from raft.testing.cluster import wait_for
from tests.support.hosts import ROOT, Process

pytestmark = [pytest.mark.slow, pytest.mark.fresh]

ENVIRONMENT = {"PATH": os.defpath, "PYTHONPATH": str(ROOT)}
APPLICATION = """
import gc

at_start = gc.get_threshold()[0]

class Machine:
    apply = restore = lambda self, _: None
    snapshot = lambda self: b""
    query = lambda self, _: [at_start, gc.get_threshold()[0]]
"""


def serve(folder, application):
    return Process(
        folder, "node", ["-m", "raft", "serve", application, "--socket", "./s"], ENVIRONMENT
    )


@pytest.mark.parametrize("own", [None, 50_000])
def test_a_started_node_has_the_usual_threshold_or_that_of_the_application(tmp_path, own):
    (tmp_path / "app.py").write_text(APPLICATION + (f"gc.set_threshold({own})" if own else ""))
    usual = gc.get_threshold()[0]
    with serve(tmp_path, "app:Machine"), RaftClient(tmp_path / "s") as client:
        assert client.query(b"", 60)[0] > 10 * usual
        wait_for(lambda: client.query(b"", 60)[1] == (own or usual))


COUNTING_APPLICATION = """
import gc

class Machine:
    apply = restore = lambda self, _: None
    snapshot = lambda self: b""

    def __init__(self):
        gc.set_threshold(1_000_000)
        self.before = gc.get_stats()[2]["collections"]

    def query(self, _):
        return gc.get_stats()[2]["collections"] - self.before
"""


@pytest.mark.parametrize(("setting", "collections"), [("gc.enable()", 1), ("gc.disable()", 0)])
def test_an_enabled_collector_scans_the_state_before_clients_come(tmp_path, setting, collections):
    (tmp_path / "app.py").write_text(COUNTING_APPLICATION + setting)
    with serve(tmp_path, "app:Machine"), RaftClient(tmp_path / "s") as client:
        assert client.query(b"", 60) == collections
