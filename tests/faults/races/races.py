"""Race every public call against node starts, leadership transfers and shutdowns.

`make faults NAME=races ARGS="--count n"` runs n rounds. Each round starts three nodes on real
threads. Several threads call them, from before the first election until after shutdown, while
leadership is transferred and nodes are restarted. A blocking call must return within one second of
its deadline, every future must be complete once its node has shut down, and no thread may leak.

Exit status: 0 on success, 1 if a check failed.
"""

import argparse
import logging
import random
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from raft import Config, Configuration, Raft, RaftError
from raft.errors import CantBootstrapError, UnsettledSnapshotError
from raft.testing.cluster import SCALE, Cluster, Member
from tests.faults.races.interruptions import restore

TIMEOUT = 0.02 * SCALE  # seconds of heartbeat and election timeout
CALLERS = 4
CALLS = 12  # of each caller
LONGEST_PAUSE = 0.02  # seconds between two calls of one caller
LONGEST_WAIT = 0.05  # seconds that a call is allowed to block
GRACE = 1.0 * SCALE  # seconds beyond its deadline that a call may take
BUSY_SECONDS = 0.2  # of one race, at most, before everything is shut down
SWITCH = 5e-6  # seconds until another thread may run: a thousandth of what is usual
TICK = 0.01  # seconds


class LateError(AssertionError):
    """A call did not return, or a future was not answered, in time."""


def configure(config: Config) -> None:
    """Let elections take a moment, and snapshots be possible at any time."""
    config.heartbeat_timeout = config.election_timeout = TIMEOUT
    config.leader_lease_timeout = TIMEOUT
    config.trailing_logs = 2
    config.shutdown_on_remove = False  # nodes end when the race says so


CALLABLE: list[Callable[[Raft, float], Any]] = [
    lambda node, wait: node.apply(b"x", wait),
    lambda node, wait: node.apply(b"y", wait),
    lambda node, wait: node.barrier(wait),
    lambda node, wait: node.read_barrier(wait),
    lambda node, wait: node.call(b"z", wait),
    lambda node, wait: node.add_voter("n4", "n4:1", 0, wait),
    lambda node, wait: node.add_voter("n4", "n4:1", 0, wait, catch_up=True),
    lambda node, wait: node.add_nonvoter("n5", "n5:1", 0, wait),
    lambda node, wait: node.demote_voter("n3", 0, wait),
    lambda node, wait: node.remove_server("n4", 0, wait),
    lambda node, _: node.verify_leader(),
    lambda node, _: node.get_configuration(),
    lambda node, _: node.leadership_transfer(),
    lambda node, _: node.leadership_transfer_to_server("n2", "n2:1"),
    lambda node, _: node.snapshot(),
    lambda node, wait: node.wait_for_leader(wait),
    lambda node, _: node.reload_config(node.reloadable_config()),
    lambda node, _: node.stats(),
    restore,
]


class Clock:
    """Goes on by a tick when a thread that sleeps so long has had its turn.

    While a busy machine holds the process up, or the many changes of threads do, no call can end.
    """

    def __init__(self) -> None:
        self._ticks = 0
        self._ended = threading.Event()
        threading.Thread(target=self._run, name="clock", daemon=True).start()

    def _run(self) -> None:
        while not self._ended.wait(TICK):
            self._ticks += 1

    def now(self) -> float:
        """Return the seconds since the start, in which others could run."""
        return self._ticks * TICK

    def stop(self) -> None:
        """End its thread soon."""
        self._ended.set()


class Race:
    """One cluster, from its start to its end."""

    def __init__(self, seed: int, clock: Clock) -> None:
        self._chance = random.Random(seed)
        self._clock = clock
        self._futures: list[Future[Any]] = []  # guarded by the interpreter: only appended to
        self._faults: list[str] = []
        self.answers: Counter[str] = Counter()

    def run(self) -> None:
        """Race; raise `LateError` when somebody was left waiting."""
        before = _threads()
        with Cluster(3, bootstrap=False, configure=configure) as cluster:
            members = list(cluster.members.values())
            seeds = [self._chance.random() for _ in range(CALLERS)]
            callers = [
                threading.Thread(
                    target=self._call_often, args=[members, random.Random(seed)], daemon=True
                )
                for seed in seeds
            ]
            for caller in callers:
                caller.start()
            self._bootstrap(members)
            self._disturb(cluster, members)
            begun = self._clock.now()
        self._check_time("shutdown", begun, 10.0)
        if not self._comes_true(
            lambda: not any(caller.is_alive() for caller in callers),
            GRACE + CALLS * (LONGEST_PAUSE + LONGEST_WAIT),
        ):
            self._faults.append("a caller is still waiting")
        for future in self._futures:
            if not future.done():
                self._faults.append(f"{type(future).__name__} was never answered")
            else:
                self.answers[type(future.exception()).__name__] += 1
        if not self._comes_true(lambda: _threads() <= before, GRACE):
            self._faults.append(f"threads are left: {threading.enumerate()}")
        if self._faults:
            raise LateError("; ".join(self._faults))

    def _comes_true(self, predicate: Callable[[], bool], seconds: float) -> bool:
        pause, end = threading.Event(), self._clock.now() + seconds
        while not predicate() and self._clock.now() < end:
            pause.wait(TICK / 2)
        return predicate()

    def _bootstrap(self, members: list[Member]) -> None:
        configuration = Configuration([member.server() for member in members])
        for member in members:
            future = member.node.bootstrap_cluster(configuration)
            # Who was quicker leads, and may have sent its own first entry.
            if not isinstance(future.exception(10.0), (CantBootstrapError, type(None))):
                self._faults.append(f"bootstrapping raised {future.exception()!r}")

    def _disturb(self, cluster: Cluster, members: list[Member]) -> None:
        chance, pause = self._chance, threading.Event()
        end = time.monotonic() + chance.random() * BUSY_SECONDS
        while time.monotonic() < end:
            pause.wait(chance.random() * 0.02)
            member = chance.choice(members)
            failures = [m.node.failure for m in members if m.node.failure is not None]
            if failures:
                # A node may halt because of a user restore that was never committed.
                if not isinstance(failures[0], UnsettledSnapshotError):
                    self._faults.append(f"a node died of {failures[0]!r}")
                return
            if chance.random() < 0.3:
                cluster.restart(member)

    def _call_often(self, members: list[Member], chance: random.Random) -> None:
        pause = threading.Event()
        for _ in range(CALLS):
            pause.wait(chance.random() * LONGEST_PAUSE)
            wait = chance.random() * LONGEST_WAIT
            call = chance.choice(CALLABLE)
            node = chance.choice(members).node
            begun = self._clock.now()
            try:
                answer = call(node, wait)
            except (RaftError, TimeoutError) as error:
                self.answers[type(error).__name__] += 1
            except Exception as error:  # noqa: BLE001 - whatever it is, it is told
                self._faults.append(f"a call raised {error!r}")
            else:
                if isinstance(answer, Future):
                    self._futures.append(answer)
            self._check_time("a call", begun, wait)

    def _check_time(self, what: str, begun: float, allowed: float) -> None:
        taken = self._clock.now() - begun
        if taken > allowed + GRACE:
            self._faults.append(f"{what} took {taken:.2f} s, allowed were {allowed:.2f} s")


def _threads() -> int:
    """Return how many there are, without the one that writes the log for the whole process."""
    return sum(thread.name != "raftlog-writer" for thread in threading.enumerate())


def race(count: int, first_seed: int = 0) -> Counter[str]:
    """Run so many races; return what the answers were."""
    answers: Counter[str] = Counter()
    clock = Clock()
    usual = sys.getswitchinterval()
    sys.setswitchinterval(SWITCH)
    try:
        for seed in range(first_seed, first_seed + count):
            one = Race(seed, clock)
            try:
                one.run()
            except Exception as error:
                raise LateError(f"seed {seed}: {error!r}") from error
            answers += one.answers
    finally:
        sys.setswitchinterval(usual)
        clock.stop()
    return answers


def main() -> int:
    """Race as the command line says."""
    parser = argparse.ArgumentParser(
        prog="make faults NAME=races", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--count", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0, help="the first")
    options = parser.parse_args()
    logging.disable(logging.CRITICAL)
    begun = time.monotonic()
    try:
        answers = race(options.count, options.seed)
    except LateError as error:
        print(f"FAULT {error}")
        return 1
    print(
        f"races={options.count} answers={sum(answers.values())}"
        f" seconds={time.monotonic() - begun:.0f} faults=0"
    )
    print("  " + " ".join(f"{name}={count}" for name, count in answers.most_common()))
    return 0


if __name__ == "__main__":
    sys.exit(main())
