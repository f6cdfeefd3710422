"""Measure how soon others take over from a killed process whose threads all began at once.

    python -m tests.e2e.processes.exits --kills 100

There are two trials on three nodes: a worker that has a schedule is killed during a step, and a
process is killed after each of its threads has taken a lock. Every victim is a new process. It is
forked from a server that has already imported the library, and has never connected.

Exit status: 1 if a takeover took more than 3 s, which means that it waited for a lease to expire.
"""

import argparse
import multiprocessing
import os
import statistics
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import cycle
from multiprocessing.process import BaseProcess
from pathlib import Path

from raft.shared import Shared, step
from tests.e2e.processes.crew import Crew, check, say
from tests.support.hosts import wait_for

LIMIT = 3.0  # seconds
LOCKS = [f"lock {number}" for number in range(4)]
FORKS = multiprocessing.get_context("forkserver")


def hang() -> None:
    """Report that the step has begun, and never finish it."""
    say("step")
    threading.Event().wait()


def guard() -> None:
    """Keep one worker busy until it is killed."""
    step(hang)


def work(address: str, folder: Path) -> None:
    """Be a worker whose heartbeat and schedule threads send the first commands."""
    os.chdir(folder)
    shared = Shared(address)
    shared.durable(guard, name="guard", tries=1_000_000)
    shared.durable(lambda: None, name="hourly", every=3600)
    shared.work()
    threading.Event().wait()


def hold_locks(address: str, folder: Path) -> None:
    """Take each lock on its own thread, all at once."""
    os.chdir(folder)
    shared, barrier = Shared(address), threading.Barrier(len(LOCKS))
    with ThreadPoolExecutor(len(LOCKS)) as pool:
        list(pool.map(lambda name: (barrier.wait(), shared.lock(name).__enter__()), LOCKS))
    say("locked")
    threading.Event().wait()


def start(stack: ExitStack, target: Callable[[str, Path], None], *arguments: object) -> BaseProcess:
    """Start a process, which is killed at the latest when `stack` closes."""
    process = FORKS.Process(target=target, args=arguments)
    process.start()
    stack.callback(process.join)
    stack.callback(process.kill)
    return process


def time_of(crew: Crew, kind: str, process: BaseProcess) -> float:
    """Wait for a process's note, and return its time."""
    return wait_for(lambda: [n["at"] for n in crew.notes(kind) if n["pid"] == process.pid], kind)[0]


def kill_workers(crew: Crew, stack: ExitStack) -> Iterator[float]:
    """Yield the seconds from each kill until an idle worker on another host begins the step."""
    crew.shared().durable(guard, name="guard").start()
    hosts = cycle(crew.hosts)
    victim = start(stack, work, next(hosts).address, crew.folder)
    time_of(crew, "step", victim)
    for host in hosts:
        successor = start(stack, work, host.address, crew.folder)
        crew.wait_for_workers(2)
        killed_at = time.monotonic()
        victim.kill()
        yield time_of(crew, "step", successor) - killed_at
        victim = successor


def kill_lock_owners(crew: Crew, stack: ExitStack) -> Iterator[float]:
    """Yield the seconds from each kill until a process on another host has all the locks."""
    for host, other in cycle(zip(crew.hosts, [*crew.hosts[1:], crew.hosts[0]], strict=True)):
        victim = start(stack, hold_locks, host.address, crew.folder)
        time_of(crew, "locked", victim)
        killed_at = time.monotonic()
        victim.kill()
        with ExitStack() as held:
            for name in LOCKS:
                held.enter_context(crew.shared(other).lock(name))
            seconds = time.monotonic() - killed_at
        yield seconds


def run(crew: Crew, kills: int) -> list[str]:
    """Print the figures, and return the violations."""
    violations = []
    trials = {"worker with a schedule": kill_workers, "threads with locks": kill_lock_owners}
    for name, trial in trials.items():
        with ExitStack() as stack:
            takeovers = trial(crew, stack)
            times = [next(takeovers) for _ in range(kills)]
        median, longest = statistics.median(times), max(times)
        print(f"{name}: {kills} kills, median {median:.3f} s, longest {longest:.3f} s", flush=True)
        violations += [f"{name}: a takeover took {each:.2f} s" for each in times if each > LIMIT]
    return violations


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kills", type=int, default=20, help="kills in each trial")
    FORKS.set_forkserver_preload(["tests.e2e.processes.crew"])
    sys.exit(check("exits", partial(run, kills=parser.parse_args().kills)))
