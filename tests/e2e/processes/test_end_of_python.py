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


class Service:
    def __init__(self):
        self.node = open_node(sys.argv[1], Counter(), "n1", {"n1": free_address()})
        self.node.call(b"1")

    def __del__(self):
        DO


service = Service()
"""


@pytest.mark.parametrize("do", ["self.node.shutdown().result()", "self.node.call(b'1', None)"])
def test_a_program_ends_that_closes_its_node_too_late(do: str, tmp_path: Path) -> None:
    program = PROGRAM.replace("DO", do)

    done = subprocess.run(
        [sys.executable, "-c", program, tmp_path],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )

    assert "cannot wait for a result while the interpreter is exiting" in done.stderr
