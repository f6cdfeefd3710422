"""A durable order workflow. Interrupt `python -m examples.order` and rerun it to see it resume."""

import sys
import time

from raft.folder import open_node
from raft.shared import Shared, SharedMachine, sleep, step, step_key

node = open_node("data/order", SharedMachine(), "n1", {"n1": [*sys.argv, "127.0.0.1:7001"][1]})
shared = Shared(node)  # in production, `raft serve` runs the nodes and this is just Shared()


def work(what: str) -> str:
    """Simulate one second of work. After a crash, the step reruns with the same `step_key()`."""
    print(what, step_key(), flush=True)
    time.sleep(1.0)
    return what


@shared.durable
def sell(order: int) -> str:
    """Process an order. Completed steps are not repeated after a restart."""
    done = [step(work, what) for what in ("reserve", "charge", "pack")]
    sleep(2.0)
    return f"order {order}: {', '.join(done)}, {step(work, 'send')}"


with node, shared.work():
    print(sell.using(id="order 17").start(17).result())
