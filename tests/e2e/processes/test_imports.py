"""Test that a process imports only what it needs, and a node nothing once it runs."""

import os
import subprocess
import sys

import pytest

from raft import RaftClient
from tests.support.hosts import ROOT, Process

pytestmark = [pytest.mark.slow, pytest.mark.fresh]

ENVIRONMENT = {"PATH": os.defpath, "PYTHONPATH": str(ROOT)}
APPLICATION = """
import sys
import raft

class Machine:
    file = open("unflushed", "w")

    def apply(self, log):
        self.file.write("applied")
        assert raft.Raft and raft.has_existing_state

    def query(self, question):
        return [name for name in sys.modules.copy() if name.startswith("raft")]

    def snapshot(self):
        return b""

    def restore(self, reader):
        pass
"""


def serve(folder, application):
    return Process(
        folder, "node", ["-m", "raft", "serve", application, "--socket", "./s"], ENVIRONMENT
    )


def test_a_node_loads_no_other_command_and_nothing_while_it_runs(tmp_path):
    (tmp_path / "app.py").write_text(APPLICATION)
    with serve(tmp_path, "app:Machine") as node, RaftClient(tmp_path / "s") as client:
        at_start = client.query(b"", 60)
        client.call(b"", 60)
        client.save_backup(tmp_path / "backup")
        client.explain()

        unused = {"raft.shared", "raft.cli.doctor", "http.server"}
        assert not unused & set(at_start)
        assert client.query(b"", 60) == at_start

    assert node.process.returncode == 0
    assert (tmp_path / "unflushed").read_text() == "applied"


SLOW_SHUTDOWN_THREAD = """
import time
from raft.engine.lifecycle.threads import Lifecycle

def run_shutdown(self, run=Lifecycle._run_shutdown):
    run(self)
    time.sleep(0.2)

Lifecycle._run_shutdown = run_shutdown
"""


def test_the_machines_files_are_flushed_although_a_thread_of_the_node_exits_late(tmp_path):
    (tmp_path / "slow.py").write_text(SLOW_SHUTDOWN_THREAD)
    (tmp_path / "app.py").write_text("import slow" + APPLICATION)
    with serve(tmp_path, "app:Machine"), RaftClient(tmp_path / "s") as client:
        client.call(b"", 60)

    assert (tmp_path / "unflushed").read_text() == "applied"


CLIENT = """
import sys
from raft import RaftClient
import raft

assert "raft.engine" not in sys.modules and "raft.consensus" not in sys.modules
assert set(raft.__all__) <= set(dir(raft)) and "import_module" not in dir(raft)
assert raft.node.Raft is raft.Raft and raft.bootstrap.recover_cluster is raft.recover_cluster
assert raft.shared.Shared and not hasattr(raft, "missing") and not hasattr(raft, "__main__")
from raft import *
"""


def test_a_client_loads_the_engine_only_when_it_names_it():
    subprocess.run([sys.executable, "-c", CLIENT], env=ENVIRONMENT, check=True)


COMMAND = """
import sys
from raft.cli.main import main

try:
    sys.exit(main())
finally:
    node = "raft.consensus", "raft.engine"
    assert not (found := [name for name in sys.modules if name.startswith(node)]), found
"""


@pytest.mark.parametrize("words", [["--help"], ["--socket", "./s", "backup", "--help"]])
def test_help_and_backup_do_not_load_the_engine(words):
    subprocess.run([sys.executable, "-c", COMMAND, *words], env=ENVIRONMENT, check=True, timeout=60)


@pytest.mark.parametrize("application", ["app:Machine", "raft.shared:SharedMachine"])
def test_status_and_ping_do_not_load_the_engine(tmp_path, application):
    (tmp_path / "app.py").write_text(APPLICATION)
    with serve(tmp_path, application):
        with RaftClient(tmp_path / "s") as client:
            client.wait_for_leader(60)
        for name in ("ping", "status"):
            command = [sys.executable, "-c", COMMAND, name, "--socket", "./s"]
            subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT, check=True, timeout=60)


SHARED_CLIENT = """
import sys
from raft.shared import Shared

shared = Shared("./s", timeout=60)

@shared.durable
def four():
    return 4

shared.work()
assert four.start().result(60) == 4
assert "raft.node" not in sys.modules
"""


def test_a_client_of_the_shared_parts_does_not_load_the_node(tmp_path):
    (tmp_path / "client.py").write_text(SHARED_CLIENT)
    with serve(tmp_path, "raft.shared:SharedMachine"):
        subprocess.run(
            [sys.executable, "client.py"], cwd=tmp_path, env=ENVIRONMENT, check=True, timeout=120
        )
