"""Variables that the application sets as it loads count like those of the environment."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.request import urlopen

import pytest

from examples.ports import free_address
from raft import RaftClient
from tests.integration.cli.conftest import SHOP


@pytest.mark.slow
def test_each_command_that_loads_the_application_follows_its_variables():
    health, raft = free_address(), [sys.executable, "-m", "raft"]
    own = {"RAFT_SOCKET": "shop.sock", "RAFT_HEALTH": health}
    variables = {"RAFT_APP": "shop:database", "PYTHONPATH": str(Path(__file__).parents[3])}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "shop.py").write_text(f"import os\nos.environ.update({own})\n{SHOP}")
        where = {"cwd": folder, "env": os.environ | variables}
        with subprocess.Popen([*raft, "serve"], **where) as node:
            try:
                with RaftClient(f"{folder}/shop.sock") as client:
                    assert [client.call(b"1", 30) for _ in range(2)] == [1, 2]
                    index = client.stats()["last_log_index"]
                urlopen(f"http://{health}/livez").close()
                subprocess.run([*raft, "rehearse"], check=True, **where)
                subprocess.run([*raft, "backup", "b.raft", "--before", index], check=True, **where)
            finally:
                node.kill()
