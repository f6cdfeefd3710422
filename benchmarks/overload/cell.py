"""Measure one cell of the table: one peak, on a new cluster of one checkout."""

import math
import os
import secrets
import shutil
import sys
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from multiprocessing import Pipe
from typing import Any, NamedTuple

from benchmarks.harness.pipes import receive_result
from benchmarks.harness.processes import BenchmarkError, Process, Processes, wait_until_ready
from benchmarks.harness.procfs import cpu_seconds, machine_cpu_seconds
from benchmarks.overload.load import (
    CALM_FACTOR,
    HOSTS,
    NORMAL_SECONDS,
    Failure,
    History,
    Phase,
    Schedule,
)
from examples.ports import free_address

LOCK_TTL = 15.0
_BASELINE_SECONDS = 1.0  # of calm load before the peak
_POLL_INTERVAL = 0.25
_TIMEOUT_MARGIN = 0.5  # seconds by which a request may outlast its timeouts


class Cell(NamedTuple):
    """The settings of one measurement."""

    checkout: str
    machine: str
    kind: str
    amount: int
    factor: float
    seconds: float
    timeout: float
    retries: int
    wait: float  # the longest recovery to wait for, in seconds
    capacity_seconds: float
    is_pinned: bool  # if True, the nodes share one core, and all other processes the rest

    @property
    def request_seconds(self) -> float:
        """The time after which a request has used up all of its attempts."""
        return (1 + self.retries) * self.timeout + _TIMEOUT_MARGIN


class Result(NamedTuple):
    """The figures of one cell. None stands for a figure that does not exist in it."""

    capacity: float  # requests a second
    goodput: float  # in the whole peak, as a share of the capacity
    late_goodput: float  # in the last third of the peak
    least_host_share: float | None
    failures: Counter[Failure]
    normal_limit: float
    recovery_seconds: float | None
    waited_seconds: float  # a lower bound of a recovery that was not seen
    is_lock_kept: bool
    entries_per_command: float | None
    elections: int
    start_delay: float
    open_requests: int
    cores: dict[str, float]  # used during the peak, by "nodes", "callers" and "others"


class _Child:
    """A process of caller.py, and the pipe to it."""

    def __init__(self, stack: ExitStack, processes: Processes, role: str) -> None:
        self.pipe, other_end = Pipe()
        stack.enter_context(self.pipe)
        with other_end:
            descriptor = other_end.fileno()
            command = [sys.executable, "-m", "benchmarks.overload.caller", role, str(descriptor)]
            self.process = processes.spawn(role, command, pass_fds=[descriptor])

    def ask(self, *request: object) -> Any:
        self.pipe.send(request)
        return receive_result(self.pipe)


class _Cluster:
    """Three nodes, a caller for each, and the observer."""

    def __init__(self, stack: ExitStack, processes: Processes, cell: Cell) -> None:
        self._cell = cell
        cores = sorted(os.sched_getaffinity(0))
        stack.callback(os.sched_setaffinity, 0, cores)
        if cell.is_pinned:  # a child process inherits the cores
            os.sched_setaffinity(0, cores[:1])
        self._nodes = _start_nodes(stack, processes, cell.machine)
        if cell.is_pinned:
            os.sched_setaffinity(0, cores[1:] or cores)
        self._observer = _Child(stack, processes, "observer")
        self._callers = [_Child(stack, processes, f"{host}-caller") for host in HOSTS]
        for host, node in zip(HOSTS, self._nodes, strict=True):
            wait_until_ready(node, partial(self._observer.ask, "is_ready", host), host)
        for host, caller in zip(HOSTS, self._callers, strict=True):
            target = self._observer.ask("leader") if cell.kind == "applies" else host
            caller.ask("connect", host, target, cell.machine, cell.kind, cell.amount)

    def measure(self) -> Result:
        cell, observer = self._cell, self._observer
        capacity = sum(self._ask_callers("measure_capacity", cell.capacity_seconds))
        host_rate = capacity * max(cell.factor, CALM_FACTOR) / len(HOSTS)
        concurrency = math.ceil(host_rate * cell.request_seconds)
        self._ask_callers("prepare", concurrency, cell.timeout, cell.retries)
        observer.ask("take_lock", LOCK_TTL)
        first_term, _ = observer.ask("highest", "term")
        first_index, _ = observer.ask("highest", "last_log_index")

        schedule = _plan(cell, capacity, time.monotonic() + _POLL_INTERVAL)
        history, peak = History(schedule), schedule.peak
        self._ask_callers("start", schedule)
        cores = self._watch_peak(history)
        waited = self._watch_recovery(history, schedule.after.end)
        is_lock_kept = observer.ask("holds_lock")

        _kill([caller.process for caller in self._callers])
        last_term, _ = observer.ask("highest", "term")
        _, host = observer.ask("highest", "last_log_index")
        _kill(self._nodes)
        successes = history.successes(peak.start, peak.end)
        late_successes = history.successes(peak.end - cell.seconds / 3, peak.end)
        return Result(
            capacity=capacity,
            goodput=sum(successes) / cell.seconds / capacity,
            late_goodput=sum(late_successes) / (cell.seconds / 3) / capacity,
            least_host_share=min(successes) / sum(successes) if any(successes) else None,
            failures=history.peak_failures(),
            normal_limit=history.normal_limit(),
            recovery_seconds=history.recovery_seconds(),
            waited_seconds=waited,
            is_lock_kept=is_lock_kept,
            entries_per_command=observer.ask("entries_per_command", host, first_index),
            elections=last_term - first_term,
            start_delay=history.start_delay(),
            open_requests=history.open_peak_requests(),
            cores=cores,
        )

    def _watch_peak(self, history: History) -> dict[str, float]:
        """Collect outcomes until the peak ends, and return the cores that were used in it."""
        time.sleep(max(0.0, history.peak.start - time.monotonic()))
        began, before = time.monotonic(), self._cpu_seconds()
        while time.monotonic() < history.peak.end:
            self._collect(history)
        seconds, after = time.monotonic() - began, self._cpu_seconds()
        return {role: max(0.0, after[role] - before[role]) / seconds for role in after}

    def _watch_recovery(self, history: History, deadline: float) -> float:
        """Collect outcomes until every figure is known. Return the seconds that were judged."""
        while True:
            self._collect(history)
            now = time.monotonic()
            elapsed = now - history.peak.end
            judged = elapsed - NORMAL_SECONDS - history.normal_limit()
            is_normal = history.recovery_seconds() is not None
            # Behind a backlog, a lock may outlive the peak and still miss its next renewal.
            is_lock_at_risk = elapsed < LOCK_TTL and self._observer.ask("holds_lock")
            is_done = is_normal or (judged >= self._cell.wait and not is_lock_at_risk)
            if now >= deadline or (is_done and not history.open_peak_requests()):
                return max(0.0, judged)

    def _collect(self, history: History) -> None:
        time.sleep(_POLL_INTERVAL)
        for outcomes in self._ask_callers("take_outcomes"):
            history.add(outcomes)
        for host, node in zip(HOSTS, self._nodes, strict=True):
            if node.poll() is not None:
                raise BenchmarkError(f"{host} exited with status {node.returncode}")

    def _ask_callers(self, *request: object) -> list[Any]:
        """Let all callers work on a request at the same time, and return their results."""
        for caller in self._callers:
            caller.pipe.send(request)
        return [receive_result(each.pipe, self._cell.capacity_seconds) for each in self._callers]

    def _cpu_seconds(self) -> dict[str, float]:
        nodes = [node.pid for node in self._nodes]
        callers = [child.process.pid for child in (*self._callers, self._observer)]
        used = cpu_seconds({"nodes": nodes, "callers": callers})
        used["callers"] += time.process_time()
        return used | {"others": machine_cpu_seconds() - sum(used.values())}


def _plan(cell: Cell, capacity: float, start: float) -> Schedule:
    """Return a schedule whose last phase outlasts each wait of `_watch_recovery`."""
    calm_rate = capacity * CALM_FACTOR
    before = Phase(start, start + _BASELINE_SECONDS, calm_rate)
    peak = Phase(before.end, before.end + cell.seconds, capacity * cell.factor)
    tail = max(cell.wait + NORMAL_SECONDS, LOCK_TTL) + cell.request_seconds
    return Schedule(before, peak, Phase(peak.end, peak.end + tail, calm_rate))


def _start_nodes(stack: ExitStack, processes: Processes, machine: str) -> list[Process]:
    secret = processes.folder / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex(32))
    read_end, write_end = os.pipe()
    stack.callback(os.close, read_end)
    stack.callback(os.close, write_end)
    common = {
        "RAFT_APP": "benchmarks.overload.machines:served_machine",
        "MACHINE": machine,
        "MEMBERS": ",".join(f"{host}={free_address()}" for host in HOSTS),
        "SECRET_FILE": secret.name,
        "PARENT_PIPE": str(read_end),
    }
    nodes, command = [], [sys.executable, "-m", "raft", "serve"]
    for host in HOSTS:
        folder = processes.folder / host
        own = {"HOST": host, "FOLDER": str(folder), "RAFT_SOCKET": f"{folder}.sock"}
        nodes.append(processes.spawn(host, command, common | own, pass_fds=[read_end]))
    return nodes


def _kill(processes: list[Process]) -> None:
    for process in processes:
        process.kill()
    for process in processes:
        process.wait()


def measure(cell: Cell) -> Result:
    """Return the figures of a cell. On a `BenchmarkError`, the logs and stores are kept."""
    processes = Processes("overload-", cell.checkout)
    has_failed = False
    try:
        with ExitStack() as stack:
            stack.callback(processes.stop)
            return _Cluster(stack, processes, cell).measure()
    except (BenchmarkError, ConnectionError) as error:
        has_failed = True
        raise BenchmarkError(f"{error}; the logs are in {processes.folder}") from error
    finally:
        if not has_failed:
            shutil.rmtree(processes.folder)
