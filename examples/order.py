"""An order that survives Ctrl-C and `kill -9`: run `python -m examples.order` again and again."""

import sys
import time

from raft.folder import open_node
from raft.shared import Shared, SharedMachine, sleep, step, step_key

node = open_node("data/order", SharedMachine(), "n1", {"n1": [*sys.argv, "127.0.0.1:7001"][1]})
shared = Shared(node)  # on several hosts `raft serve` runs the nodes, and this is Shared()


def work(what: str) -> str:
    """Take a second. If the process dies meanwhile, this runs again, with the same key."""
    print(what, step_key(), flush=True)
    time.sleep(1.0)
    return what


@shared.durable
def sell(order: int) -> str:
    """Go through an order. A step that has finished never runs again."""
    done = [step(work, what) for what in ("reserve", "charge", "pack")]
    sleep(2.0)
    return f"order {order}: {', '.join(done)}, {step(work, 'send')}"


with node, shared.work():
    print(sell.using(id="order 17").start(17).result())
