"""Test `raft serve --reload` with real processes."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import RaftClient
from raft.testing.cluster import wait_for
from tests.integration.cli.conftest import SHOP
from tests.support.hosts import ROOT, WAIT_TIMEOUT

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as name:
        Path(name, "shop.py").write_text(SHOP)
        yield Path(name)


@pytest.fixture
def supervisor(folder):
    command = [sys.executable, "-m", "raft", "serve", "shop:Shop", "--reload"]
    variables = os.environ | {"PYTHONPATH": str(ROOT)}
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(
            command, cwd=folder, env=variables, stdout=subprocess.PIPE, stderr=log
        ) as process,
    ):
        yield process
        process.terminate()


def test_an_edit_restarts_the_node_also_after_a_syntax_error(folder, supervisor):
    with RaftClient(folder / "data/raft.sock") as client:
        assert client.call(b"3", WAIT_TIMEOUT) == 3

        (folder / "shop.py").write_text("class Shop(")
        wait_for(lambda: "the node has stopped" in (folder / "log").read_text(), WAIT_TIMEOUT)
        (folder / "shop.py").write_text(SHOP.replace("+= int", "+= 10 * int"))

        assert client.query(b"", WAIT_TIMEOUT) == 3
        assert client.call(b"1", WAIT_TIMEOUT) == 13


@pytest.mark.parametrize(("stop", "status"), [("terminate", 0), ("kill", -9)])
def test_the_node_ends_with_its_supervisor(folder, supervisor, stop, status):
    with RaftClient(folder / "data/raft.sock") as client:
        client.wait_for_leader(WAIT_TIMEOUT)

    getattr(supervisor, stop)()

    # The node inherits the pipe, so its end shows that the node has exited too. The socket file
    # disappears earlier, while the node still writes to its folder.
    supervisor.communicate(timeout=WAIT_TIMEOUT)
    assert supervisor.returncode == status
    assert not (folder / "data/raft.sock").exists()


def test_members_from_the_applications_env_file_are_refused(folder, request):
    members = f"n1={free_address()},n2={free_address()}"
    variables = {"HOST": "n1", "MEMBERS": members, "FOLDER": "data/n1"}
    (folder / "shop.py").write_text(f"{SHOP}\nimport os\nos.environ.update({variables})\n")
    request.getfixturevalue("supervisor")
    log, socket = folder / "log", folder / "data/raft.sock"

    wait_for(lambda: socket.exists() or "the node has stopped" in log.read_text(), WAIT_TIMEOUT)

    assert "Unset MEMBERS, FOLDER in the environment and in any .env" in log.read_text()
    assert not (folder / "data/n1").exists()
