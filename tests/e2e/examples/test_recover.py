"""Test the example recovery script on the only survivor of a three-node cluster."""

import json
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from examples.counter import Counter
from examples.ports import free_address
from raft import Config
from raft.folder import open_node

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT = 30  # seconds

pytestmark = pytest.mark.timeout(90)


def recover(folder, *more):
    arguments = [folder / "n1", "n1", folder / "peers.json", "examples.counter:Counter", *more]
    return subprocess.run(
        [sys.executable, "-m", "examples.recover", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )


@pytest.fixture
def members(tmp_path):
    """The addresses of three servers; `peers.json` lists only the first."""
    members = {name: free_address() for name in ("n1", "n2", "n3")}
    (tmp_path / "peers.json").write_text(json.dumps([{"id": "n1", "address": members["n1"]}]))
    return members


def test_the_survivor_continues_alone_only_after_yes(tmp_path, members, unit_release):
    start = partial(open_node, config=Config("any", release=unit_release))
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(start(tmp_path / name, Counter(), name, members))
            for name in members
        ]
        assert nodes[0].call(b"3", TIMEOUT) == 3

    report = recover(tmp_path).stdout
    assert f"index {nodes[0].last_index()}\ncurrent members: n1 n2 n3\nnew members: n1\n" in report
    assert "Nothing was changed" in report
    recovered = recover(tmp_path, "--yes").stdout
    assert recovered.splitlines()[:3] == report.splitlines()[:3]
    assert "Recovered." in recovered

    with start(tmp_path / "n1", Counter(), "n1", {"n1": members["n1"]}) as node:
        assert node.call(b"4", TIMEOUT) == 7


def test_a_running_server_is_not_recovered(tmp_path, members):
    with open_node(tmp_path / "n1", Counter(), "n1", members):
        done = recover(tmp_path, "--yes")

    assert done.returncode == 1
    assert done.stderr.startswith("cannot recover: ")
    assert "raft.db" in done.stderr


@pytest.mark.usefixtures("members")
def test_a_misspelled_folder_is_not_created(tmp_path):
    done = recover(tmp_path, "--yes")

    assert done.returncode == 2
    assert "has no raft.db" in done.stderr
    assert not (tmp_path / "n1").exists()
