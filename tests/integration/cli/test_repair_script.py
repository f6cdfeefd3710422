"""Run the recovery script of "backup.md", as `raft help` prints it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from raft import FileSnapshotStore

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

COMMANDS = """
raft help backup | sed -n '/^# repair.py/,/^`/p' | sed '$d' >repair.py
echo '[{"id": "n1", "address": "127.0.0.1:7001"}]' >peers.json
HOST=n1 python repair.py --bootstrap peers.json
HOST=n1 python repair.py "$@"
"""


@pytest.mark.parametrize("arguments", [["peers.json"], []])
def test_the_script_in_the_help_recovers_a_server(tmp_path, arguments):
    environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
        "PYTHONPATH": str(Path(__file__).parents[3]),
        "MEMBERS": "n1=127.0.0.1:7001",
        "FOLDER": str(tmp_path / "data/n1"),
    }

    command = ["sh", "-ec", COMMANDS, "sh", *arguments]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)

    (recovered,) = FileSnapshotStore(tmp_path / "data/n1").list()
    servers = recovered.configuration.servers
    assert [(each.id, each.address) for each in servers] == [("n1", "127.0.0.1:7001")]
