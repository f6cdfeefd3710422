"""Run a durable function with five steps. The tests and `.ci/release` run this."""

import time

from raft.shared import Shared, step

shared = Shared()


def count(number):
    print("step", number, flush=True)
    time.sleep(0.5)


@shared.durable
def countdown(start):
    for number in range(start, 0, -1):
        step(count, number)  # never repeated once it has finished
    return "lift-off"


with shared.work():
    print(countdown.using(id="launch").start(5).result())
