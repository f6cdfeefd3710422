"""Measure how soon a durable function resumes after its worker is killed or its host is lost.

    python -m tests.e2e.processes.takeover --rounds 20

Host loss is simulated by sending SIGSTOP to the node and its worker, so that no connection is
closed. In every second round, the lost host is the leader.

Exit status: 1 if resuming took more than 1 s (killed worker) or 5 s (lost host), or if a completed
step ran again.
"""

import argparse
import os
import signal
import statistics
import sys
import time
from functools import partial

from raft.client import RaftClient
from raft.shared import Shared, step
from tests.e2e.processes.crew import Crew, Program, check, say
from tests.support.hosts import leader_of, wait_for

LIMITS = {"kill -9": 1.0, "lost follower": 5.0, "lost leader": 5.0}  # seconds
shared = Shared()


def hang(order: int) -> None:
    """Go on only in the second process."""
    say("hang", order=order)
    if not os.path.exists(f"go on {order}"):
        time.sleep(60)


@shared.durable
def sell(order: int) -> None:
    """Finish a step, and hang in the next."""
    step(say, "first", order=order)
    step(hang, order)


def take_over(crew: Crew, workers: list[Program], order: int, kind: str) -> float:
    """Return the seconds from the fault until the step that was under way begins again."""
    run = crew.shared().durable(sell._function).start(order)

    def tries() -> list[dict[str, float]]:
        return [note for note in crew.notes("hang") if note["order"] == order]

    (first,) = wait_for(tries, "the first try")
    victim = next(each for each in workers if each.process.pid == first["pid"])
    other = next(host for host in crew.hosts if host is not victim.host)
    wanted = victim.host if kind == "lost leader" else other
    while (
        kind != "kill -9"
        and (leader := wait_for(partial(leader_of, crew.hosts), "a leader")) is not wanted
    ):
        with RaftClient(leader.address) as client:
            client.leadership_transfer(wanted.name)
        wait_for(lambda: leader_of(crew.hosts) is wanted, "the transfer")
    (crew.folder / f"go on {order}").touch()
    began = time.monotonic()
    if kind == "kill -9":
        victim.kill()
    else:
        for process in (victim.host.process, victim.process):
            process.send_signal(signal.SIGSTOP)
    seconds = wait_for(lambda: tries()[1:], "the second try")[0]["at"] - began
    crew.shared(other).run(run.number).result(10)
    victim.kill()
    victim.host.process.send_signal(signal.SIGCONT)
    victim.start()
    crew.wait_for_workers(len(workers))
    return seconds


def run(crew: Crew, rounds: int) -> list[str]:
    """Print the figures; return what is wrong."""
    workers, wrong = crew.add_workers(__spec__.name), []
    kinds = ["kill -9"] * rounds + (["lost follower", "lost leader"] * rounds)[:rounds]
    times = [take_over(crew, workers, order, kind) for order, kind in enumerate(kinds)]
    for kind, limit in LIMITS.items():
        if some := [seconds for each, seconds in zip(kinds, times, strict=True) if each == kind]:
            middle = statistics.median(some)
            print(
                f"{kind}: {len(some)} of {min(some):.2f} to {max(some):.2f} s, median {middle:.2f}"
            )
            wrong += [f"{kind}: it took {each:.2f} s" for each in some if each > limit]
    if [note["order"] for note in crew.notes("first")] != list(range(len(kinds))):
        wrong.append("a finished step ran again")
    return wrong


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=20)
    sys.exit(check("takeover", partial(run, rounds=parser.parse_args().rounds)))
