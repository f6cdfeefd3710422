"""Run one load on a started system, and compute its figures."""

import time
from collections import defaultdict
from typing import Any

from benchmarks.harness import procfs
from benchmarks.harness.figures import Figures
from benchmarks.web.settings import HOSTS, Load
from benchmarks.web.turn import Turn

_ROLES = ("leader", "follower", "other")  # a lone caller is on the host of "follower"
_WARM_UP_SHARE = 0.25
_START_DELAY = 0.01  # seconds for the request to reach all callers
_SYNC_DELAYER = "slow_disk"  # a child of each server, whose CPU time is not the system's


def measure(turn: Turn, load: Load, seconds: float) -> Figures:
    """Return the figures of a load. CPU times and wake-ups are per operation."""
    leader = turn.place_leader()
    callers = range(load.processes) if load.processes > 1 else [(leader + 1) % HOSTS]

    def run(begin: float, duration: float) -> list[dict[str, Any]]:
        request = "run", load.operation, load.threads, begin, begin + duration
        return turn.ask_all(callers, *request, seconds=duration)

    turn.ask_all(callers, "connect", load.threads)
    statuses_before = turn.statuses()  # first, because it is a read on every host
    run(time.monotonic(), seconds * _WARM_UP_SHARE)
    before, machine_before = _server_usage(turn), _cpu_without_relay(turn)
    begin = time.monotonic() + _START_DELAY
    runs = run(begin, seconds)
    machine_cpu, after = _cpu_without_relay(turn) - machine_before, _server_usage(turn)
    statuses = turn.statuses()

    latencies = sorted(latency for each in runs for latency in each["latencies"])
    count, elapsed = len(latencies), max(each["ended"] for each in runs) - begin
    figures: Figures = defaultdict(float)
    figures["count"], figures["rate"] = count, count / elapsed
    figures["median_ms"] = 1e3 * latencies[count // 2]
    figures["p99_ms"] = 1e3 * latencies[count * 99 // 100]
    figures["callers_cpu_us"] = 1e6 * sum(each["cpu"] for each in runs) / count
    figures["callers_wakeups"] = sum(each["wakeups"] for each in runs) / count
    for host in range(HOSTS):
        role = _ROLES[(host - leader) % HOSTS]
        names = dict(statuses[host]["threads"]) if statuses else {}
        for part in ("servers", role):
            figures[f"{part}_cpu_us"] += 1e6 * (after[host].seconds - before[host].seconds) / count
        for thread, usage in after[host].threads.items():
            earlier = before[host].threads.get(thread, procfs.Usage())
            parts = ["servers", role]
            if thread in names:
                name = names[thread].removeprefix("raft-").removeprefix(f"n{host}-")
                parts.append(part := f"thread {role} {name}")
                figures[f"{part}_cpu_us"] += 1e6 * (usage.seconds - earlier.seconds) / count
            for part in parts:
                figures[f"{part}_wakeups"] += (usage.wakeups - earlier.wakeups) / count
    figures["cpu_us"] = figures["callers_cpu_us"] + figures["servers_cpu_us"]
    figures["wakeups"] = figures["callers_wakeups"] + figures["servers_wakeups"]
    figures["other_cores"] = max(0.0, machine_cpu - figures["cpu_us"] * count / 1e6) / elapsed
    figures["leader_changed"] = turn.leader() != leader
    if statuses and (batches := statuses[0]["batches"] - statuses_before[0]["batches"]):
        figures["batch"] = (statuses[0]["writes"] - statuses_before[0]["writes"]) / batches
    return dict(figures)


def _server_usage(turn: Turn) -> list[procfs.FamilyUsage]:
    return [procfs.family_usage(server.pid, _SYNC_DELAYER) for server in turn.servers.by_host]


def _cpu_without_relay(turn: Turn) -> float:
    """Return the machine's CPU time. The relay is left out, or it would count as noise."""
    relay = turn.servers.relay
    relayed = procfs.cpu_seconds({"relay": [relay.pid]})["relay"] if relay else 0.0
    return procfs.machine_cpu_seconds() - relayed
