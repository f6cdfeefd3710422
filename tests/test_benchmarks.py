"""Test how the benchmark `apply` selects systems, and test the others without their peers."""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from benchmarks.breadth.__main__ import format_row
from benchmarks.breadth.lab import Row
from benchmarks.breadth.rows import GROUPS
from benchmarks.harness.processes import BenchmarkError
from benchmarks.harness.procfs import family_usage
from benchmarks.overload.load import Failure, History, Outcome, Phase, Schedule
from benchmarks.pauses import summary as pauses
from benchmarks.pauses.caller import check_writes
from benchmarks.systems import NAMES, select
from benchmarks.web.settings import Load, Settings
from benchmarks.web.summary import Report, summarize

pytestmark = pytest.mark.full

ROOT = Path(__file__).parents[1]
QUIET = {"other_cores": 0}
DROP_THE_WRITES_OF_LOADS = """
def _lossy_call(self, command, timeout, call=RaftClient.call):
    return None if command.startswith(b"key/") else call(self, command, timeout)

RaftClient.call = _lossy_call
"""
ADD_1000_CALLS_TO_EACH_WRITE = """
def _slow_call(self, command, timeout, call=RaftClient.call):
    list(map(lambda _: None, range(1000)))
    return call(self, command, timeout)

RaftClient.call = _slow_call
"""
DROP_ALL_WRITES = "RaftClient.call = lambda *_: None"


def test_a_whole_name_selects_only_that_system():
    assert select("ours") == ["ours"]


def test_a_part_of_a_name_selects_every_system_that_contains_it():
    assert select("ours,boltdb") == [
        "ours",
        "hashicorp/raft, boltdb",
        "hashicorp/raft, boltdb, 512 a message",
    ]


def test_an_empty_list_selects_all_systems():
    assert select("") == list(NAMES)


def bench(name, *arguments):
    command = [sys.executable, "-m", f"benchmarks.{name}", *map(str, arguments)]
    # After the timeout, SIGTERM lets the benchmark stop its servers.
    return subprocess.run(["timeout", "100", *command], cwd=ROOT, capture_output=True, text=True)


@pytest.mark.timeout(120)
@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")
def test_the_web_benchmark_measures_this_library_and_fails_a_checkout_that_loses_writes(
    tmp_path,
):
    lossy, report = tmp_path / "lossy", tmp_path / "web.json"
    shutil.copytree(ROOT / "raft", lossy / "raft")
    with open(lossy / "raft" / "client.py", "a") as file:
        file.write(DROP_THE_WRITES_OF_LOADS)
    (tmp_path / "venv").mkdir()
    sizes = ["--rounds=1", "--seconds=0.05", "--loads=write:1,read:3x2"]

    done = bench("web", "--peers", tmp_path, "--checkout", lossy, "--json", report, *sizes)

    failure = re.search(r"raft lossy FAILED: the last write .* lost; .* in (.*)", done.stdout)
    assert failure, done.stdout + done.stderr
    shutil.rmtree(failure[1])
    assert done.returncode == 1
    assert "etcd is skipped" in done.stdout
    (results,) = json.loads(report.read_text())["rounds"]
    assert {name: list(loads) for name, loads in results.items()} == {
        "raft": ["write:1", "read:3x2"]
    }
    assert done.stdout.endswith(bench("web", "--load", report).stdout)


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")
def test_the_cpu_time_of_a_process_includes_a_thread_that_has_ended():
    def spin():
        while time.thread_time() < 0.05:
            pass

    before = family_usage(os.getpid(), ignored="")
    thread = threading.Thread(target=spin)
    thread.start()
    thread.join()

    assert family_usage(os.getpid(), ignored="").seconds - before.seconds >= 0.05


def test_the_web_summary_gives_the_median_of_the_ratios_within_each_round():
    def figures(rate, servers, p99):
        return {"read:1": {"rate": rate, "servers_cpu_us": servers, "p99_ms": p99} | QUIET}

    rounds = [
        {
            "raft": figures(ours, 30, 1),
            "raft old": figures(100, 90, 4),
            "etcd": figures(etcd, 60, 9),
        }
        for ours, etcd in [(100, 100), (200, 50), (300, 150)]
    ]
    options = {"loads": ["read:1"], "sync_delay": 0, "net_delay": 0, "pause": 0}

    summary = "\n".join(summarize(Report(options, {}, 0.1, rounds, [])))

    assert re.search(r"raft / etcd +rate 2.00 \(1.00 to 4.00\).*servers only 0.50", summary)
    assert re.search(r"raft / raft old +rate 2.00 \(1.00 to 3.00\).*p99 0.25", summary)


def test_only_the_links_of_the_distant_follower_lead_through_the_relay():
    settings = Settings("raft", has_distant_follower=True, addresses=[*"abc"], relays=[*"ABC"])

    routes = [[settings.route(a, b) for b in range(3) if b != a] for a in range(3)]

    assert routes == [["B", "c"], ["A", "C"], ["a", "B"]]


@pytest.mark.parametrize("text", ["write", "write:0", "write:13", "read:3x", "delete:1"])
def test_an_invalid_load_of_the_web_benchmark_is_rejected(text):
    with pytest.raises(ValueError, match="expected a load such as"):
        Load.parse(text)


@pytest.mark.timeout(120)
@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark needs Linux")
def test_the_pause_benchmark_measures_this_library_and_fails_a_checkout_that_loses_writes(tmp_path):
    lossy, report = tmp_path / "lossy", tmp_path / "pauses.json"
    shutil.copytree(ROOT / "raft", lossy / "raft")
    with open(lossy / "raft" / "client.py", "a") as file:
        file.write(DROP_ALL_WRITES)
    sizes = ["--systems=raft", "--rounds=1", "--events=freeze"]

    done = bench("pauses", "--checkout", lossy, "--json", report, *sizes)

    failure = re.search(r"raft lossy .* FAILED: .* were lost.* are in (.*)", done.stdout)
    assert failure, done.stdout + done.stderr
    shutil.rmtree(failure[1])
    assert done.returncode == 1
    (results,) = json.loads(report.read_text())["rounds"]
    assert list(results) == ["raft"]
    assert results["raft"]["freeze"]["pause_ms"] > 300


def test_the_pause_benchmark_lets_a_failed_write_be_applied_once_but_not_twice():
    check_writes({"acknowledged"}, {"acknowledged": 1, "failed": 1})
    with pytest.raises(BenchmarkError, match="applied twice"):
        check_writes({"acknowledged"}, {"acknowledged": 1, "failed": 2})


def test_the_pause_summary_compares_each_round_with_the_median_of_etcd():
    def figures(pause):
        return {"kill": {"pause_ms": pause, "failed": 1, "writes": 10}}

    rounds = [
        {"raft": figures(ours), "raft old": figures(2000), "etcd": figures(etcd)}
        for ours, etcd in [(20, 1000), (50, 400), (150, 1200)]
    ]

    summary = "\n".join(pauses.summarize(pauses.Report({"events": ["kill"]}, {}, rounds, [])))

    assert re.search(r"raft +50.0 \(20.0 to 150\) +3 failed calls in 30 writes", summary)
    assert re.search(r"raft / etcd +0.050; 2 of 3 rounds under a tenth", summary)
    assert re.search(r"raft / raft old +0.025", summary)


def test_the_pause_summary_counts_long_rounds_and_compares_moving_with_staying():
    def figures(**pauses):
        return {name: {"pause_ms": ms, "failed": 0, "writes": 1} for name, ms in pauses.items()}

    rounds = [{"raft": figures(restart=1000, move=20), "etcd": figures(restart=300, move=10)}]
    options = {"events": ["move"], "entries": 1}

    summary = "\n".join(pauses.summarize(pauses.Report(options, {}, rounds, [])))

    assert "and 1 over a quarter" in summary
    assert re.search(r"raft / one address +0.020", summary)


@pytest.mark.timeout(120)
@pytest.mark.skipif(sys.platform != "linux", reason="the deployment script needs GNU tools")
@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_the_routine_benchmark_runs_each_event_without_a_failed_request_or_a_lost_lock():
    done = bench("routine", "--rounds=1", "--megabytes=0")

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"\| restart-leader \| .+ \| [1-9]\d* \| 0 \| 0 \| 1 \| 0 \|", done.stdout)
    assert re.search(r"\| commit-view \| .+ \| [1-9]\d* \| 0 \| 0 \| 3 \| 0 \|", done.stdout)


@pytest.mark.timeout(120)
@pytest.mark.skipif(sys.platform == "win32", reason="the benchmark uses socket files")
def test_the_bytecode_benchmark_finds_the_work_that_a_checkout_adds_to_the_caller(tmp_path):
    shutil.copytree(ROOT / "raft", tmp_path / "slow" / "raft")
    with open(tmp_path / "slow" / "raft" / "client.py", "a") as file:
        file.write(ADD_1000_CALLS_TO_EACH_WRITE)

    done = bench("bytecodes", "--checkout", tmp_path / "slow", "--rounds=1", "--writes=8")

    assert done.returncode == 0, done.stdout + done.stderr
    rows = re.findall(r"\| caller \| [\d,]+ \| ([\d,]+) \|", done.stdout)
    usual, slow = (int(each.replace(",", "")) for each in rows)
    assert slow - usual == pytest.approx(1000, abs=50)
    assert len(re.findall(r"\| leader \| [1-9][\d,]+ \| [1-9]", done.stdout)) == 2
    assert re.search(r"\| raft slow \| .* \| [\d.]+ \([\d.]+ to [\d.]+\) \|", done.stdout)


@pytest.mark.timeout(120)
@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")
@pytest.mark.parametrize("group", GROUPS)
def test_the_breadth_benchmark_has_a_baseline_beside_each_row(group):
    done = bench("breadth", "--rows", group, "--rounds=1", "--scale=0.01")

    assert done.returncode == 0, done.stdout + done.stderr
    rows = re.findall(r"\| [\d,.]+ \| [^|]+ [\d,.]+ \| [\d,.]+ \|\n", done.stdout)
    assert len(rows) == done.stdout.count("|\n") - 2 >= 5


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")
def test_the_breadth_benchmark_fails_a_checkout_that_restores_nothing(tmp_path):
    shutil.copytree(ROOT / "raft", tmp_path / "raft")
    for name in "raftsqlite", "examples":
        (tmp_path / name).symlink_to(ROOT / name)
    with open(tmp_path / "raft" / "state" / "machine.py", "a") as file:
        file.write("StateMachine.restore = lambda *_: None")

    done = bench("breadth", "--rows=keys", "--scale=0.01", "--checkout", tmp_path)

    failure = re.search(r"expected .* but found .* The logs are in (.*)", done.stderr)
    assert failure, done.stdout + done.stderr
    for folder in failure[1].split(", "):
        shutil.rmtree(folder)
    assert done.returncode == 1


def test_a_row_of_the_breadth_benchmark_has_the_medians_of_the_ratios_within_each_round():
    rounds = [
        [Row("restore", ours, "pickle", baseline), Row("restore", old, "pickle", 1)]
        for ours, baseline, old in [(10, 10, 60), (20, 5, 40), (30, 15, 90)]
    ]

    assert format_row(rounds) == "| restore | 20.0 | pickle 10.0 | 2.00 | 60.0 | 3.00 |"


@pytest.mark.timeout(120)
@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")
def test_bench_watch_reports_each_target_for_this_library_and_the_control(tmp_path):
    sizes = ["--rounds=1", "--seconds=0.05", "--watchers=6", "--churn=50"]

    done = bench("watch", "--peers", tmp_path, *sizes)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "etcd is skipped" in done.stdout
    assert len(re.findall(r"at (?:most|least) [\d.]+\) +[\d.,]+ +[\d.,]+\n", done.stdout)) == 7
    assert re.search(r"50 watches: client .* threads; node .* threads", done.stdout)


@pytest.mark.timeout(120)
@pytest.mark.skipif(sys.platform != "linux", reason="the benchmark reads /proc")
@pytest.mark.parametrize(
    ("machine", "kind"), [("sleep", "calls"), ("compute", "queries"), ("sqlite", "calls")]
)
def test_the_overload_benchmark_reports_a_peak_that_fits_into_the_timeout(machine, kind):
    sizes = ["--factors=2", "--seconds=0.5", "--capacity-seconds=0.2", "--timeout=10"]

    done = bench("overload", "--machines", machine, "--kinds", kind, "--wait=1", *sizes)

    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(rf"\| failed {kind} +\| 0 ", done.stdout)
    assert re.search(r"\| a lock with ttl=15 +\| kept ", done.stdout)
    if kind == "calls":
        assert re.search(r"\| log entries per applied command +\| \d\.\d\d ", done.stdout)


def overload_history(latency_at):
    """Return a peak from 1 s to 4 s, whose requests fail if `latency_at` their due time is 2 s."""
    schedule = Schedule(Phase(0, 1, 4), Phase(1, 4, 16), Phase(4, 12, 4))
    history = History(schedule)
    for number, due in enumerate(schedule.due_times()):
        latency = latency_at(due)
        failures = (Failure("ResultTimeoutError", True),) if latency == 2 else ()
        history.add([Outcome(number, due, due + latency, not failures, failures)])
    return history


def test_the_overload_benchmark_counts_only_the_successes_that_end_within_the_peak():
    history = overload_history(lambda due: 0.01 if due < 1 else 1.5)

    assert history.successes(1, 4) == [8, 8, 8]


def test_the_overload_benchmark_does_not_take_a_short_lull_for_a_recovery():
    history = overload_history(lambda due: 1 if 1 <= due < 5 or due == 6 else 0.01)

    assert history.recovery_seconds() == 2.25


def test_the_overload_benchmark_reports_no_recovery_while_requests_fail():
    history = overload_history(lambda due: 0.01 if due < 1 else 2)

    assert history.recovery_seconds() is None
    assert history.peak_failures().total() == 48
