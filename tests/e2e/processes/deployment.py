"""Test a rolling deployment under load that inserts one durable function step and renames another.

    python -m tests.e2e.processes.deployment

Runs whose code is no longer deployed are restarted from their first step, as the manual describes.

Exit status: 1 if a run fails, repeats a step without having been restarted, or mixes old and new
steps.
"""

import os
import sys
import threading
import time
from collections import Counter, defaultdict
from itertools import count

from raft.shared import Shared, sleep, step, step_key
from tests.e2e.processes.crew import Crew, check, say
from tests.support.hosts import wait_for

CODES = {"old": ["charge", "pack", "send"], "new": ["charge", "reserve", "pack", "ship"]}
shared = Shared()


def act(order: int, name: str) -> None:
    """Note a step."""
    say("step", order=order, name=name, key=step_key())
    time.sleep(0.05)


@shared.durable(tries=1)
def sell(order: int) -> str:
    """Do the steps of this code."""
    code = os.environ["CODE"]
    for name in CODES[code]:
        step(named(name), order, name)
        sleep(0.2)
    return code


def named(name: str):
    """Return `act` under another name."""

    def function(*arguments):
        return act(*arguments)

    function.__name__ = name
    return function


def run(crew: Crew) -> list[str]:
    """Print the figures; return what is wrong."""
    workers, runs, enough = crew.add_workers(__spec__.name, CODE="old"), [], threading.Event()
    function = crew.shared().durable(sell._function)

    def order() -> None:
        for number in count():
            runs.append(function.start(number))
            if enough.wait(0.1):
                return

    (thread := threading.Thread(target=order)).start()
    try:
        for worker in workers:
            time.sleep(4.0)
            worker.stop()
            worker.environment["CODE"] = "new"
            worker.start()
            crew.wait_for_workers(len(workers))
    finally:
        enough.set()
        thread.join()
    taken_back = set()

    def have_ended() -> bool:
        going = [(n, info) for n, run in enumerate(runs) if (info := run.look()).state != "done"]
        for number, info in going:
            names = [each.name.split()[1] for each in info.steps if "sleep" not in each.name]
            is_old = names != CODES["new"][: len(names)]
            if "other code" in info.why and is_old and runs[number].repeat(after=1):
                taken_back.add(number)
        return all(info.state == "failed" for _, info in going)

    wait_for(have_ended, "the end of all runs", 120.0)
    notes, wrong, codes = defaultdict(list), [], Counter[str]()
    for note in crew.notes("step"):
        notes[note["order"]].append(note)
    for number, info in enumerate(each.look() for each in runs):
        names = [each.name.split()[1] for each in info.steps if "sleep" not in each.name]
        done, keys = ([each[what] for each in notes[number]] for what in ("name", "key"))
        codes[str(info.result)] += 1
        if info.state != "done" or names != CODES[info.result]:
            wrong.append(f"order {number} has ended with {info.result!r} after {names}")
        elif (done != names and number not in taken_back) or len(set(keys)) != len(set(done)):
            wrong.append(f"order {number} has done {keys}")
    print(f"runs={len(runs)} old={codes['old']} new={codes['new']} taken-back={len(taken_back)}")
    return wrong


if __name__ == "__main__":
    sys.exit(check("deployment", run))
