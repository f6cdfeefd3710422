"""Run a job every second on one of twelve workers, while nodes and workers are killed.

    python -m tests.e2e.processes.jobs --minutes 5

Three hosts have four workers each. The workers record each execution, and the nodes report which
scheduled times were claimed. No scheduled time may run twice or overlap with another. One that did
not run must either be counted as skipped in `turn.missed`, or be `unknown`, which means that its
worker died before or during the job.

Exit status: 0 on success, 1 if a check failed (the directory with the logs is kept).
"""

import argparse
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from raft.errors import RaftError
from raft.shared import Shared, Turn
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host, leader_of, start_hosts

NAME = "each second"
TTL = 2.0  # seconds: less than some nodes are down, so that locks are lost
WORKERS = 4  # on each host


@dataclass
class Run:
    """What a worker has noted of one due time. Moments are of the clock that all processes see."""

    due: int
    token: int
    missed: int
    begun: float
    until: float = 0.0  # when it last knew that it may run
    is_done: bool = False


def work(address: str, path: Path, seed: int) -> None:
    """Be one worker, until the process is killed."""
    chance = random.Random(seed)

    def job(turn: Turn) -> None:
        note = {"due": int(turn.due or 0), "token": turn.token, "missed": turn.missed}
        begun = until = time.monotonic()
        say(note | {"begun": begun})
        end = begun + (chance.random() * 0.4 if chance.random() < 0.8 else chance.random() * 4.0)
        while (now := time.monotonic()) < end and turn.wait(0.02):
            until = now
        say(note | {"begun": begun, "until": until, "is_done": True})

    def say(note: dict[str, Any]) -> None:
        os.write(log, json.dumps(note).encode() + b"\n")

    log = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    Shared(address).run_on_one(NAME, job, every=1.0, ttl=TTL)
    threading.Event().wait()


class Worker:
    """A process with the job, started again after each end."""

    def __init__(self, host: Host, path: Path) -> None:
        self._host = host
        self._path = path
        self._seed = 0
        self.start()

    def start(self) -> None:
        """Start the process."""
        self._seed += 1
        program = [sys.executable, "-m", "tests.e2e.processes.jobs", "--worker", self._host.address]
        with self._path.with_suffix(".log").open("ab") as log:
            self._process = subprocess.Popen(
                [*program, str(self._path), str(self._seed)], cwd=ROOT, stderr=log
            )

    def kill(self) -> None:
        """End the process at once."""
        self._process.kill()
        self._process.wait(WAIT_TIMEOUT)

    def runs(self) -> list[Run]:
        """Return what it has noted."""
        runs: list[Run] = []
        for line in self._path.read_text().splitlines():
            run = Run(**json.loads(line))
            if run.is_done:
                runs.pop()  # its beginning
            runs.append(run)
        return runs


class Claims:
    """Which due times the shared parts have given away, as the node of each host tells it."""

    def __init__(self, hosts: Iterable[Host]) -> None:
        self.states: dict[int, set[str]] = {}
        for host in hosts:
            threading.Thread(target=self._follow, args=[host], daemon=True).start()

    def _follow(self, host: Host) -> None:
        for change in Shared(host.address, timeout=WAIT_TIMEOUT).dict("raft jobs").watch(since=0):
            due, state = change.value
            self.states.setdefault(due, set()).add(state)


def violations(runs: list[Run], claims: dict[int, set[str]]) -> list[str]:
    """Return what is wrong."""
    runs = sorted(runs, key=lambda run: run.begun)
    wrong = [
        f"due time {due} was begun {count} times"
        for due, count in Counter(run.due for run in runs).items()
        if count > 1
    ]
    wrong += [f"{run} was never claimed" for run in runs if run.due not in claims]
    latest: Run | None = None
    for run in runs:
        if latest is not None and run.begun < latest.until:
            wrong.append(f"{run} began while another had the turn: {latest}")
        if latest is not None and run.token <= latest.token:
            wrong.append(f"{run} has no higher token than {latest}")
        if latest is None or run.until > latest.until:
            latest = run
    claimed = sorted(claims)
    before = {two: one for one, two in pairwise(claimed)}
    for run in runs:
        if run.due in before and run.missed != run.due - before[run.due] - 1:
            wrong.append(f"{run} has not missed all since {before[run.due]}")
    ended = {run.due for run in runs if run.is_done}
    wrong += [
        f"due time {due} is {' '.join(sorted(states))}, but did not end"
        for due, states in claims.items()
        if states != {"running"} and due not in ended
    ]
    return wrong


def strike(chance: random.Random, hosts: list[Host], workers: list[Worker]) -> str:
    """Kill something, and start it again after a while; return what it was."""
    kind = chance.choice(["leader", "node", "worker", "workers", "worker and node"])
    host = (leader_of(hosts) if kind == "leader" else None) or chance.choice(hosts)
    victims: list[Host | Worker] = []
    if "worker" in kind:
        victims += chance.sample(workers, 6 if kind == "workers" else 1)
    if "worker" != kind != "workers":
        victims.append(host)
    for victim in victims:
        victim.kill()
    time.sleep(chance.choice([0.0, 0.5, 1.5 * TTL]))
    for victim in victims:
        victim.start()
    return kind


def run(folder: Path, seconds: float, seed: int) -> list[str]:
    """Run the job under faults; print the figures, and return what is wrong."""
    chance = random.Random(seed)
    hosts = start_hosts(folder)
    workers: list[Worker] = []
    faults: Counter[str] = Counter()
    try:
        shared = Shared(hosts[0].address, timeout=WAIT_TIMEOUT)
        shared.counter("begin").add()  # there is a leader
        claims = Claims(hosts)
        workers += [
            Worker(host, folder / f"{host.name}-{number}")
            for host in hosts
            for number in range(WORKERS)
        ]
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(chance.random() * 5.0)
            faults[strike(chance, hosts, workers)] += 1
        time.sleep(2 * TTL)
        for worker in workers:
            worker.kill()
        last = shared.dict("raft jobs").entry(NAME)
        while last is not None and last.value[0] not in claims.states:
            time.sleep(0.05)  # until those who watch have heard of it
    finally:
        for each in [*workers, *hosts]:
            each.kill()
    runs = [run for worker in workers for run in worker.runs()]
    ended = {run.due for run in runs if run.is_done}
    claimed = sorted(claims.states)
    due = claimed[-1] - claimed[0] + 1
    longest = max((two - one for one, two in pairwise(claimed)), default=0)
    print(
        f"due={due} ended={len(ended)} unknown={len(claims.states.keys() - ended)}"
        f" skipped={due - len(claims.states)} longest-pause={longest}s"
        f" faults={sum(faults.values())}: "
        + " ".join(f"{kind}={count}" for kind, count in sorted(faults.items()))
    )
    return violations(runs, claims.states)


def main() -> int:
    """Run as the command line says."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--minutes", type=float, default=5.0)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000)
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        address, path, seed = options.worker
        work(address, Path(path), int(seed))
    print(f"seed={options.seed}", flush=True)
    folder = Path(tempfile.mkdtemp(prefix="jobs-"))
    try:
        found = run(folder, options.minutes * 60, options.seed)
    except (RaftError, TimeoutError) as error:
        found = [f"the parts do not answer: {error!r}"]
    for text in found:
        print(f"VIOLATION {text}")
    print(f"violations={len(found)}")
    if found:
        print(f"logs and stores: {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
