"""Test the benchmark of tasks, with this library alone and tiny sizes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.tasks.producer import check_results
from benchmarks.tasks.settings import BenchmarkError
from benchmarks.tasks.summary import summarize

pytestmark = pytest.mark.full

ROOT = Path(__file__).parents[3]


def bench(*arguments):
    command = [sys.executable, "-m", "benchmarks.tasks", *map(str, arguments)]
    # After the timeout, SIGTERM lets the benchmark stop its servers.
    return subprocess.run(["timeout", "100", *command], cwd=ROOT, capture_output=True, text=True)


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")
def test_a_round_measures_this_library_and_skips_a_missing_peer(tmp_path):
    (tmp_path / "venv").mkdir()
    report = tmp_path / "tasks.json"
    sizes = ["--rounds=1", "--seconds=0.05", "--workers=1", "--start-many-threads=8"]

    done = bench("--systems=raft3,celery", "--peers", tmp_path, "--json", report, *sizes)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "celery is skipped" in done.stdout
    (results,) = json.loads(report.read_text())["rounds"]
    assert results["raft3"].keys() >= {"tasks", "steps", "start_many", "latency", "wakeups"}
    assert done.stdout.endswith(bench("--load", report).stdout)


def test_a_ratio_is_the_median_of_the_ratios_within_each_round():
    rounds = [
        {"raft3": {"tasks": {"rate": ours}}, "celery": {"tasks": {"rate": theirs}}}
        for ours, theirs in [(100, 100), (200, 50), (300, 150)]
    ]
    rounds.append({"raft3": {"tasks": {"rate": 900}}})

    summary = "\n".join(summarize(rounds))

    assert "16 callers, against Celery | 2.00 (1.00 to 4.00), in only 3 of 4 rounds |" in summary
    assert "against DBOS | not measured |" in summary


def test_a_wrong_result_fails_the_benchmark():
    with pytest.raises(BenchmarkError, match="expected 2, got None"):
        check_results([1, 2], [1, None])
