"""Schedule a durable function every second on six workers, while workers are killed.

    python -m tests.e2e.processes.schedules --minutes 5

Exit status: 1 if any scheduled time has two runs or none. A run may be attempted twice if its
worker was killed.
"""

import argparse
import random
import sys
import time
from collections import defaultdict
from datetime import datetime
from functools import partial

from raft.shared import Shared, step, step_key
from tests.e2e.processes.crew import Crew, check, say

shared = Shared()


def act(due: float) -> None:
    """Note a due time."""
    say("due", due=round(due), key=step_key(), late=time.time() - due)
    time.sleep(0.3)


@shared.durable(every=1.0)
def tick(due: datetime) -> None:
    """Take a while."""
    step(act, due.timestamp())


def run(crew: Crew, seconds: float) -> list[str]:
    """Print the figures; return what is wrong."""
    workers, kills = crew.add_workers(__spec__.name, 2), 0
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(random.uniform(2.0, 5.0))
        latest = crew.notes("due")[-1]["pid"]
        victim = next((each for each in workers if each.process.pid == latest), workers[0])
        victim.kill()
        victim.start()
        kills += 1
    notes, keys = crew.notes("due"), defaultdict(set)
    for note in notes:
        keys[note["due"]].add(note["key"])
    print(
        f"due={max(keys) - min(keys) + 1} run={len(keys)} tried-again={len(notes) - len(keys)}"
        f" kills={kills} latest={max(each['late'] for each in notes):.2f}s"
    )
    times = range(min(keys), max(keys))
    return [f"due time {due} has {len(keys[due])} runs" for due in times if len(keys[due]) != 1]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=5.0)
    sys.exit(check("schedules", partial(run, seconds=60 * parser.parse_args().minutes)))
