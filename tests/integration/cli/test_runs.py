"""Test `raft work`, `raft runs`, `raft run`, and the diagnostics for durable functions."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raft.engine.diagnostics.gauges import Gauges
from raft.shared import RunFailedError, Shared, step, wait_for
from raft.testing.cluster import wait_for as until
from tests.integration.cli import single_node
from tests.integration.cli.single_node import WAIT_TIMEOUT

node, address, raft = single_node.node, single_node.address, single_node.raft

pytestmark = pytest.mark.slow

APP = """
import time
from pathlib import Path
from raft.shared import Shared, step

shared = Shared()

def slow():
    Path("begun").touch()
    while not Path("go on").exists():
        time.sleep(0.01)

@shared.durable(tries=1)
def sell():
    return [step(slow), step(int)]
"""


@pytest.fixture
def shared(address):
    shared = Shared(address, timeout=WAIT_TIMEOUT)
    yield shared
    shared.close()


def test_an_operator_sees_why_a_run_is_not_further_and_cancels_it(shared, raft):
    @shared.durable
    def sell(order):
        step(str, order)
        wait_for("approved")

    assert raft("runs")[1] == "No runs and no workers.\n"
    run = sell.using(id="order 17").start("\x1b[2J")
    with shared.work():
        until(lambda: run.look().state == "waiting", WAIT_TIMEOUT)
        assert raft("runs")[1].splitlines()[1].split() == ["sell", "0", "0", "1", "0", "0", "1"]

    assert "order 17  waiting" in raft("runs", "sell")[1]
    text = raft("run", run.number)[1]
    assert "sell('\\x1b[2J'), id order 17" in text
    assert "  1 str  " in text
    assert text.endswith(": waits for answer approved\n")
    assert json.loads(raft("run", run.number, "--json")[1])["steps"][0]["name"] == "1 str"
    assert "can be repeated" in raft("run", run.number, "--repeat")[2]
    assert [raft("run", run.number, "--cancel")[0] for _ in "ab"] == [0, 0]
    (found,) = json.loads(raft("runs", "--failed", "--json")[1])["runs"]
    assert (found["number"], found["why"]) == (run.number, "the run was cancelled")
    assert f"use `raft run {run.number}` (sell)" in raft("run", "order 17")[2]
    assert "not a run number. `raft runs FUNCTION` lists" in raft("run", "order 18")[2]


def test_an_operator_sees_the_traceback_and_repeats_a_run(shared, raft):
    sell = shared.durable(lambda: [step(int), step(int, "x")], name="sell", tries=1)
    with shared.work(), pytest.raises(RunFailedError):
        (run := sell.start()).result(WAIT_TIMEOUT)

    assert "Traceback" in raft("run", run.number)[1]
    assert "ValueError" in json.loads(raft("run", run.number, "--json")[1])["error"]
    assert raft("run", run.number, "--repeat", "--after", "0")[0] == 0
    assert (run.look().state, run.look().steps) == ("ready", [])


def test_doctor_names_a_function_that_no_worker_knows(shared, raft):
    run = shared.durable(lambda: 1, name="sell").start()

    status, text, _ = raft("doctor")

    assert status == 4
    assert "1 run of sell cannot go on, because no worker knows that function" in text
    with shared.work():
        run.result(WAIT_TIMEOUT)
    assert raft("doctor")[0] == 0


def test_metrics_have_the_runs_and_the_age_of_the_oldest_ready_one(node, shared):
    seen = {}

    class Sink:
        def set_gauge(self, name, value, labels=()):
            seen[name, *(each for _, each in labels)] = value

        incr_counter = set_gauge

        def forget_removed(self, members):
            pass

    gauges = Gauges(node._core, Sink())
    sell = shared.durable(lambda: 1, name="sell")
    sell.start()
    gauges._report()
    sell.start()
    gauges._report()

    assert seen["raft.runs.count", "sell", "ready"] == 2
    assert seen["raft.runs.events", "sell", "started"] == 1
    assert seen["raft.runs.workers", "sell"] == 0
    assert seen["raft.runs.oldestReadyAge", "sell"] > 0


@pytest.fixture
def work(address, tmp_path):
    """Start `raft work` in a folder that has an application."""
    (tmp_path / "app.py").write_text(APP)
    started = []

    def work(*arguments):
        command = [sys.executable, "-m", "raft", "work", "--socket", address, *arguments]
        environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[3])}
        started.append(
            subprocess.Popen(
                command, cwd=tmp_path, env=environment, stderr=subprocess.PIPE, text=True
            )
        )
        return started[-1]

    yield work
    for process in started:
        process.kill()
        process.communicate()


def test_a_socket_that_the_application_overrides_is_named(work, tmp_path):
    (tmp_path / "other.py").write_text(APP.replace("Shared()", f"Shared('unix://{tmp_path}/t')"))

    assert "--socket is ignored" in work("other").stderr.readline()


def test_sigterm_waits_for_the_step_and_not_for_the_function(shared, work, tmp_path):
    worker, run = work("app:shared"), shared.durable(lambda: 1, name="sell").start()
    until((tmp_path / "begun").exists, WAIT_TIMEOUT)

    worker.send_signal(signal.SIGTERM)
    assert any("stopping" in line for line in worker.stderr)
    (tmp_path / "go on").touch()

    assert worker.wait(WAIT_TIMEOUT) == 0
    assert (run.look().state, [each.name for each in run.look().steps]) == ("ready", ["1 slow"])


@pytest.mark.parametrize("is_seen", [True, False], ids=["process is seen", "as on macOS"])
def test_the_run_of_a_killed_worker_is_free_long_before_its_lease_ends(
    shared, work, tmp_path, monkeypatch, is_seen
):
    monkeypatch.setattr("raft.util.system._HAS_PIDFD", is_seen)
    worker, run = work("app"), shared.durable(lambda: 1, name="sell").start()
    until((tmp_path / "begun").exists, WAIT_TIMEOUT)

    worker.kill()

    until(lambda: run.look().state == "ready", 10.0)
    assert run.look().tries == 1


@pytest.mark.parametrize(
    ("name", "advice"),
    [("ap", "ap cannot be imported"), ("json", "no durable function"), ("app:sell", "of Shared")],
)
def test_a_wrong_application_is_named(work, name, advice):
    worker = work(name)

    assert advice in worker.stderr.read()
    assert worker.wait(WAIT_TIMEOUT) == 1
