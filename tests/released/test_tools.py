"""The tools of 0.5.0 and of today agree, at nodes of either version and under either leader."""

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

import raft
from tests.e2e.processes.hosts import WAIT_TIMEOUT, start_hosts
from tests.released.nodes import ROOT, unpack_sources

APP = """
import math, os
from raft.engine.diagnostics import explain

explain._SLOW_WRITE_SECONDS = explain._MIN_PAUSE_SECONDS = math.inf  # a busy machine is no finding

class App:
    def apply(self, log):
        return 1

    def snapshot(self):
        if os.path.exists("broken"):
            raise TypeError("a set is not JSON")
        return b""

    def restore(self, reader):
        pass
"""


def run(sources, host, command):
    done = subprocess.run(
        [sys.executable, "-m", "raft", command, "--json"],
        cwd=host.folder,
        env=host.environment | {"PYTHONPATH": str(sources)},
        capture_output=True,
        timeout=WAIT_TIMEOUT,
    )
    return done.returncode, json.loads(done.stdout)


def await_status(sources, host, tolerance, problems, servers):
    def is_shown():
        code, data = run(sources, host, "status")
        rows = [row["problem"] for row in data["servers"]]
        named = sorted(each["servers"] for each in data["findings"] if not each["is_forecast"])
        if (code, data["failure_tolerance"], rows, named) != (0, tolerance, problems, servers):
            raise raft.RaftError(str(data))
        return data

    return host.wait_for(is_shown, f"the status by {sources}")


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("leader", ["n1", "n2"], ids=["new leader", "old leader"])
def test_tools_of_both_versions_agree_on_a_mixed_cluster(leader, tmp_path):
    old = unpack_sources(ROOT / "tests/released/0.5.0/sources.tar.xz", tmp_path)
    with tempfile.TemporaryDirectory() as folder, ExitStack() as running:
        Path(folder, "app.py").write_text(APP)
        n1, n2, n3 = hosts = start_hosts(Path(folder), "app:App", old)
        for host in hosts:
            running.callback(host.kill)
        n1.until(lambda client: client.call(b"first"), "the first write")
        n1.stop()
        n1.start(ROOT)
        n1.until(lambda client: client.leadership_transfer(leader) == leader, "the transfer")
        pairs = [(sources, host) for sources in (old, ROOT) for host in (n1, n2)]

        for pair in pairs:
            await_status(*pair, 1, ["", "", ""], [])
        versions = [row["version"] for row in run(ROOT, n1, "status")[1]["servers"]]
        assert versions == [raft.__version__, None, None]

        Path(folder, "broken").touch()
        for host in n1, n2:
            host.until(lambda client: client.call(b"more"), "a write")
            assert "not JSON" in host.command("snapshot")
        n3.kill()
        problems = ["needs attention", "needs attention", "unreachable"]
        for pair in pairs:
            await_status(*pair, 0, problems, [["n1", "n2"], ["n3"]])
            assert run(*pair, "doctor")[0] == 4
