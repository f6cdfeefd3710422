"""Read CPU times and context switches from /proc, so that no system needs instrumentation."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

_PROC = Path("/proc")


def cpu_seconds(roles: dict[str, list[int]]) -> dict[str, float]:
    """Return the CPU time of each role's processes, including their descendants."""
    children: dict[int, list[int]] = {}
    ticks: dict[int, int] = {}
    for pid in map(int, filter(str.isdecimal, os.listdir(_PROC))):
        try:
            fields = (_PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].split()
        except OSError:
            continue  # the process has exited
        children.setdefault(int(fields[1]), []).append(pid)
        ticks[pid] = sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime

    def total(pids: list[int]) -> int:
        return sum(ticks.get(pid, 0) + total(children.get(pid, [])) for pid in pids)

    return {role: total(pids) / os.sysconf("SC_CLK_TCK") for role, pids in roles.items()}


def machine_cpu_seconds() -> float:
    """Return the CPU time of the whole machine, including the time stolen by its hypervisor."""
    ticks = [int(field) for field in (_PROC / "stat").read_text().split()[1:9]]
    idle, iowait = ticks[3:5]
    return (sum(ticks) - idle - iowait) / os.sysconf("SC_CLK_TCK")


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
