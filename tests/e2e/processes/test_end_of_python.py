"""Test closing a node during interpreter shutdown, when its threads no longer run."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.fresh

PROGRAM = """
import sys

from examples.counter import Counter
from examples.ports import free_address
from raft.folder import open_node
from raft.shared import SharedMachine


class Service:
    def __init__(self):
        self.node = open_node(sys.argv[1], MACHINE(), "n1", {"n1": free_address()})
        self.node.wait_for_leader(30)

    def __del__(self):
        DO


service = Service()
"""
SHUTDOWN, CALL = "self.node.shutdown().result()", "self.node.call(b'1', None)"


def run(folder: Path, machine: str, do: str) -> str:
    """Run the program, and return its standard error."""
    program = PROGRAM.replace("MACHINE", machine).replace("DO", do)
    command = [sys.executable, "-c", program, folder]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stderr


@pytest.mark.parametrize("do", [SHUTDOWN, "self.node.barrier().result()"])
def test_a_program_ends_that_closes_its_node_too_late(do: str, tmp_path: Path) -> None:
    errors = run(tmp_path, "SharedMachine", do)  # it has no release, so nothing stops its node

    assert "cannot wait for a result while the interpreter is exiting" in errors


def test_a_late_shutdown_succeeds_if_the_exit_has_stopped_the_node(tmp_path: Path) -> None:
    assert run(tmp_path, "Counter", SHUTDOWN) == ""


def test_a_late_call_is_refused_if_the_exit_has_stopped_the_node(tmp_path: Path) -> None:
    assert "ShutdownNotAppliedError: the node is shut down" in run(tmp_path, "Counter", CALL)
