"""Test the run behind `simulate`, and its command."""

import re
import subprocess
import sys

import pytest

from raft.testing.simulation import __main__ as command
from raft.testing.simulation.cluster import SimServer
from raft.testing.simulation.machine import MarkedFSM
from raft.testing.simulation.random_faults import run_seed
from raft.testing.simulation.runtime import SimulationError

pytestmark = pytest.mark.timeout(120)


def test_the_command_injects_every_fault_that_simulate_promises():
    arguments = [sys.executable, "-m", "raft.testing.simulation", "--count", "3", "--verbose"]

    text = subprocess.run(arguments, capture_output=True, text=True, check=True).stdout

    assert set(re.findall(r"^[\d.]+ fault (\w+)$", text, re.MULTILINE)) == {
        "crash",
        "restart",
        "isolate",
        "lose_messages",
        "take_snapshot",
        "transfer_leadership",
    }
    assert re.search(r"leaders=([2-9]|\d\d) acknowledged=[1-9]\d* installs=[1-9]", text)
    assert "passed=3 failed=0" in text


@pytest.mark.parametrize("nodes", [1, 2, 5])
@pytest.mark.full(keep=1)
def test_a_seed_gives_the_same_run_twice(nodes):
    first = run_seed(1, nodes, 3.0)

    assert first.acknowledged > 0
    assert run_seed(1, nodes, 3.0) == first


def test_a_lost_command_fails_the_run(monkeypatch):
    logs = MarkedFSM.logs
    monkeypatch.setattr(MarkedFSM, "logs", lambda self: logs(self)[:-1])

    with pytest.raises(SimulationError, match="lost acknowledged"):
        run_seed(0, 3, 0.0)


def test_a_failed_seed_prints_the_command_that_replays_it(monkeypatch, capsys):
    monkeypatch.setattr(SimServer, "start", lambda _: None)
    monkeypatch.setattr(command.logging, "basicConfig", lambda **_: None)
    monkeypatch.setattr(command, "write_directly", lambda _: None)

    assert command.main(["--seed", "4", "--seconds", "1"]) == 1

    replay = "python -m raft.testing.simulation --seed 4 --nodes 3 --seconds 1"
    assert replay in capsys.readouterr().out
