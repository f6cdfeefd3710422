"""Read CPU times and context switches from /proc, so that no system needs instrumentation."""

import math
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

_PROC = Path("/proc")


def cpu_seconds(roles: dict[str, list[int]]) -> dict[str, float]:
    """Return the CPU time of each role's processes, including their descendants."""
    children, ticks = _process_tree()

    def total(pids: list[int]) -> int:
        return sum(ticks.get(pid, 0) + total(children.get(pid, [])) for pid in pids)

    return {role: total(pids) / os.sysconf("SC_CLK_TCK") for role, pids in roles.items()}


def machine_cpu_seconds() -> float:
    """Return the CPU time of the whole machine, including the time stolen by its hypervisor."""
    ticks = [int(field) for field in (_PROC / "stat").read_text().split()[1:9]]
    idle, iowait = ticks[3:5]
    return (sum(ticks) - idle - iowait) / os.sysconf("SC_CLK_TCK")


def peak_megabytes(pid: int) -> float:
    """Return the most memory that a process has used since its start, or NaN without /proc."""
    with suppress(OSError):
        for line in (_PROC / f"{pid}/status").read_bytes().splitlines():
            if line.startswith(b"VmHWM:"):
                return int(line.split()[1]) * 1024 / 1e6
    return math.nan


def voluntary_switches(pids: Iterable[int]) -> dict[int, int]:
    """Return how often each thread of the processes has blocked, by thread id."""
    counts = {}
    for pid in pids:
        for thread in (_PROC / f"{pid}/task").iterdir():
            try:
                status = (thread / "status").read_bytes()
            except OSError:
                continue  # the thread has exited
            counts[int(thread.name)] = int(
                status.split(b"\nvoluntary_ctxt_switches:")[1].split()[0]
            )
    return counts


class Usage(NamedTuple):
    """The CPU time of a thread, and how often it has blocked."""

    seconds: float = 0.0
    wakeups: int = 0


class FamilyUsage(NamedTuple):
    """The usage of a process and its descendants."""

    seconds: float  # includes the threads that have ended
    threads: dict[int, Usage]  # the live threads, by id


def family_usage(pid: int, ignored: str) -> FamilyUsage:
    """Return the usage of a process and its live descendants, except for programs named `ignored`.

    The times are exact, whereas `cpu_seconds` counts ticks.
    """
    children, _ = _process_tree()
    seconds, threads, family = 0.0, {}, [pid]
    while family:
        member = family.pop()
        family += children.get(member, [])
        with suppress(OSError):  # the process has exited
            if (_PROC / f"{member}/comm").read_text().strip() == ignored:
                continue
            seconds += time.clock_gettime(cpu_clock(member))
            for thread, wakeups in voluntary_switches([member]).items():
                with suppress(OSError):
                    times = (_PROC / f"{member}/task/{thread}/schedstat").read_text()
                    threads[thread] = Usage(int(times.split()[0]) / 1e9, wakeups)
    return FamilyUsage(seconds, threads)


def cpu_clock(pid: int) -> int:
    """Return Linux's id for the CPU clock of a process. Python lacks `clock_getcpuclockid`."""
    return ~pid << 3 | 2


def _process_tree() -> tuple[dict[int, list[int]], dict[int, int]]:
    """Return the children and the CPU ticks of every process."""
    children: dict[int, list[int]] = {}
    ticks: dict[int, int] = {}
    for pid in map(int, filter(str.isdecimal, os.listdir(_PROC))):
        try:
            fields = (_PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            continue  # the process has exited
        children.setdefault(int(fields[1]), []).append(pid)
        ticks[pid] = sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime
    return children, ticks
