"""Test that a node stops cleanly when its process ends, and that the process ends as it would."""

import os
import signal

import pytest

from raft import FileSnapshotStore
from raft.engine.releases.labels import SEALED, read_label
from tests.support.hosts import ROOT, Process

pytestmark = pytest.mark.fresh
full = pytest.mark.full

PROGRAM = """
import atexit, os, shutil, signal, sys, threading, time
import raft
from examples.ports import free_address

lock = threading.Lock()

class Counter:
    count = 0

    def apply(self, log):
        self.count += 1

    def snapshot(self):
        with lock:
            return b"%d" % self.count

    def restore(self, reader):
        self.count = int(reader.read())

def start(folder="data"):
    timeouts = dict(heartbeat_timeout=0.1, election_timeout=0.1, leader_lease_timeout=0.1)
    config = raft.Config(**timeouts)
    node = raft.open_node(folder, Counter(), "n1", {"n1": free_address()}, config=config)
    node.wait_for_leader(30)
    node.apply(b"").result(30)
    return node

def terminate():
    signal.raise_signal(signal.SIGTERM)
    time.sleep(100)
"""


def run(folder, lines):
    (folder / "program.py").write_text(PROGRAM + lines)
    process = Process(folder, "program", ["program.py"], os.environ | {"PYTHONPATH": str(ROOT)})
    return process.wait(), process.output()


def is_sealed(folder):
    snapshots = FileSnapshotStore(folder, read_only=True)
    with snapshots.open(snapshots.list()[0].id)[1] as reader:
        return read_label(reader) == SEALED


@pytest.mark.parametrize(
    ("lines", "status"),
    [
        pytest.param("start(); sys.exit(3)", 3, id="exit"),
        pytest.param(
            "import multiprocessing\n"
            "multiprocessing.get_context('fork').Process(target=start).start()",
            0,
            id="child of multiprocessing",
        ),
        pytest.param("threading.Thread(target=start).start()", 0, id="thread", marks=full),
        pytest.param(
            "node = start(); atexit.register(lambda: node.apply(b'').result(30))",
            0,
            id="exit handler",
            marks=full,
        ),
        pytest.param(
            "signal.signal(signal.SIGTERM, lambda *_: sys.exit(4)); start(); terminate()",
            4,
            id="earlier handler",
        ),
        pytest.param(
            "start(); signal.signal(signal.SIGTERM, lambda *_: sys.exit(4)); terminate()",
            4,
            id="later handler",
            marks=full,
        ),
        pytest.param(
            "start()\nwith lock: signal.raise_signal(signal.SIGTERM)\ntime.sleep(100)",
            -signal.SIGTERM,
            id="signal under the machine's lock",
        ),
        pytest.param(
            "start()\nwith lock: signal.raise_signal(signal.SIGTERM)",
            -signal.SIGTERM,
            id="signal just before the exit",
            marks=full,
        ),
    ],
)
def test_the_node_seals_its_release_and_the_status_is_the_programs(tmp_path, lines, status):
    found, output = run(tmp_path, lines)

    assert found == status
    assert "Traceback" not in output
    assert is_sealed(tmp_path / "data")


def test_sigterm_stops_all_nodes_of_a_process(tmp_path):
    assert run(tmp_path, "start('a'); start('b'); terminate()")[0] == -signal.SIGTERM
    assert is_sealed(tmp_path / "a")
    assert is_sealed(tmp_path / "b")


def test_a_forked_child_ends_without_touching_the_node(tmp_path):
    lines = """
node = start()
for end in terminate, sys.exit:
    if not (child := os.fork()):
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        end()
    print("child", os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
    node.apply(b"").result(30)
"""
    status, output = run(tmp_path, lines)

    assert status == 0
    assert [i for i in output.splitlines() if i.startswith("child")] == ["child -15", "child 0"]


def test_the_exit_does_not_wait_for_a_node_whose_folder_is_gone(tmp_path):
    lines = """
node = start()
node.snapshot().result(30)  # so that no snapshot is in progress
shutil.rmtree("data")
lock.acquire()  # a snapshot would now wait for minutes
"""
    status, output = run(tmp_path, lines)

    assert status == 0
    assert "snapshot" not in output
