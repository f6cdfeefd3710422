"""Kill `raft recover` before each system call that changes a file, and start what is left."""

import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import ExactlyOnce, open_node
from raft.hosting.inspection import inspect_data_directory
from raft.transport import InmemTransport
from raftsqlite import SQLiteFSM, reading
from tests.amounts import amount

ROOT = Path(__file__).parents[3]
CALLS = "fsync,fdatasync,rename,renameat,renameat2,link,linkat,unlink,unlinkat,mkdir,mkdirat"
APPLICATION = """
from raftsqlite import SQLiteFSM
machine = lambda folder: SQLiteFSM(folder, lambda db, _: db["sales"].insert({"count": 1}).last_pk)
"""


def start(folder, **options):
    fsm = SQLiteFSM(folder, lambda db, _: db["sales"].insert({"count": 1}).last_pk)
    transport = InmemTransport("127.0.0.1:1")
    members = {"n1": "127.0.0.1:1"}
    return open_node(folder, ExactlyOnce(fsm), "n1", members, transport=transport, **options)


def identity(folder):
    report = inspect_data_directory(folder)
    return report["cluster_id"], [each["id"] for each in report["members"]]


def check_sales(folder):
    with start(folder) as node:
        node.read_barrier(30).result(30)
        with reading(folder) as db:
            assert db["sales"].count == 2


@pytest.mark.skipif(not shutil.which("strace") and "CI" not in os.environ, reason="needs strace")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("segment_log", [False, True])
@pytest.mark.full(keep=1)
def test_a_killed_recovery_leaves_the_old_folder_or_the_new_one(tmp_path, segment_log):
    original, folder = tmp_path / "original", tmp_path / "n1"
    with start(original, segment_log=segment_log) as node:
        node.call(b"", 30)
        node.snapshot().result(30)
        node.call(b"", 30)
        node.add_nonvoter("n2", free_address()).result(30)
    (tmp_path / "shop.py").write_text(APPLICATION)
    variables = {"HOST": "n1", "MEMBERS": "n1=127.0.0.1:1", "FOLDER": str(folder)}

    def recover(*options):
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(original, folder)
        command = [sys.executable, "-m", "raft", "recover", "shop:machine", "--yes"]
        return subprocess.run(
            ["strace", "-o", "trace", "-e", f"trace={CALLS}", *options, *command],
            cwd=tmp_path,
            env=os.environ | variables | {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"},
            capture_output=True,
        ).returncode

    assert recover() == 0
    old, new = identity(original), identity(folder)
    calls, seen = re.findall(r"^(\w+)\(", (tmp_path / "trace").read_text(), re.MULTILINE), Counter()
    stages = [(call, seen.update([call]) or seen[call]) for call in calls]
    outcomes = []
    for call, number in stages[int(segment_log) :: amount(8, full=1)]:
        assert recover("-e", f"inject={call}:signal=KILL:when={number}") == -signal.SIGKILL
        check_sales(folder)
        outcomes.append(identity(folder))
        for copy in folder.glob("before-recovery-*"):
            assert identity(copy) == old
            check_sales(copy)
        assert outcomes[-1] == old or list(folder.glob("before-recovery-*"))

    print(f"{len(outcomes)} kills: {outcomes.count(old)} old, {outcomes.count(new)} new")
    assert [outcome for outcome, _ in itertools.groupby(outcomes)] == [old, new]
