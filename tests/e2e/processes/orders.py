"""Place orders in a Flask shop on three hosts, while processes, nodes and hosts restart.

    python -m tests.e2e.processes.orders --orders 1000 --minutes 10

Half of the orders are approved. Halfway through, the hosts are upgraded to code with an additional
step. The fake bank rejects idempotency keys that it has already seen.

Exit status: 1 unless every order is paid once, exactly the approved orders are shipped once, and
every status query explains what the order is waiting for.
"""

import argparse
import json
import os
import random
import sys
import time
import urllib.request
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from pathlib import Path
from typing import Any

from flask import Flask

from examples.ports import free_address
from raft.contrib.flask import handle_errors
from raft.shared import Shared, sleep, step, step_key, wait_for
from tests.e2e.processes.crew import Crew, Program, check, say
from tests.support import hosts

DIRECT = urllib.request.ProxyHandler({})
shared = Shared()
app = Flask(__name__)
handle_errors(app)


def outside(what: str, order: int) -> None:
    """Be a service that does something once for each key."""
    say("try")
    with suppress(FileExistsError):
        os.symlink(f"{what} {order}", Path("services", step_key()))
    time.sleep(0.3)


def charge(order: int) -> None:
    """Have an order paid."""
    outside("paid", order)


def send(order: int) -> None:
    """Have an order sent."""
    outside("sent", order)


@shared.durable(tries=10)
def sell(order: int) -> str:
    """Go through an order."""
    step(charge, order)
    if not wait_for("approved", timeout=45):
        return "refused"
    sleep(2)
    step(send, order)
    if os.environ.get("CODE") == "new":
        step(outside, "thanked", order)
    return "sent"


@app.post("/orders/<int:order>")
def buy(order: int) -> Any:
    """Take an order."""
    return [sell.using(id=order).start(order).number]


@app.post("/orders/<int:order>/approve")
def approve(order: int) -> Any:
    """Approve an order."""
    return [sell.run(order).answer("approved")]


@app.post("/orders/<int:order>/look")
def look(order: int) -> Any:
    """Say where an order is."""
    info = sell.run(order).look()
    return [info.state, info.why]


def post(addresses: list[str], path: str) -> Any:
    """Click until some host answers."""

    def click() -> Any:
        with suppress(OSError, HTTPException):
            url = f"http://{random.choice(addresses)}{path}"
            with urllib.request.build_opener(DIRECT).open(url, b"", timeout=5) as answer:
                return json.load(answer)
        return None

    return hosts.wait_for(click, "an answer")


def customer(addresses: list[str], order: int, at: float) -> list[str]:
    """Order at a moment, approve every other order, and return what a look at it says."""
    time.sleep(max(0.0, at - time.monotonic()))
    post(addresses, f"/orders/{order}")
    time.sleep(random.random() * 3)
    if order % 2:
        post(addresses, f"/orders/{order}/approve")
    return post(addresses, f"/orders/{order}/look")


def strike(crew: Crew) -> str:
    """Restart a process, a node or a whole host; return which."""
    kind, host = random.choice(["process", "node", "host"]), random.choice(crew.hosts)
    own = [each for each in crew.processes if each.host is host]
    victims = {"process": [random.choice(own)], "node": [host], "host": [host, *own]}[kind]
    for victim in victims:
        victim.kill()
    time.sleep(random.choice([0.0, 1.0, 5.0]))
    for victim in victims:
        victim.start()
    return kind


def run(crew: Crew, orders: int, seconds: float) -> list[str]:
    """Print the figures; return what is wrong."""
    (crew.folder / "services").mkdir()
    workers, addresses = crew.add_workers(__spec__.name), [free_address() for _ in crew.hosts]
    for host, address in zip(crew.hosts, addresses, strict=True):
        crew.processes.append(
            Program(host, ["-m", "waitress", f"--listen={address}", f"{__spec__.name}:app"])
        )
    began, faults, old = time.monotonic(), Counter[str](), list(workers)
    with ThreadPoolExecutor(64) as pool:
        times = [began + seconds * order / orders for order in range(orders)]
        looks = pool.map(partial(customer, addresses), range(orders), times)
        while time.monotonic() < began + seconds:
            time.sleep(random.uniform(3.0, 9.0))
            if old and time.monotonic() > began + seconds / 2:
                (worker := old.pop()).stop()
                worker.environment["CODE"] = "new"
                worker.start()
            faults[strike(crew)] += 1
        wrong = [
            f"a look at an order says {each}" for each in looks if each[0] != "done" and not each[1]
        ]
    function = crew.shared().durable(sell._function)
    results = [function.run(order).result(120) for order in range(orders)]
    done = Counter(os.readlink(each) for each in (crew.folder / "services").iterdir())
    for order, result in enumerate(results):
        found = done[f"paid {order}"], done[f"sent {order}"], result
        if found != ((1, 1, "sent") if order % 2 else (1, 0, "refused")):
            wrong.append(f"order {order} was paid, sent and ended so: {found}")
    totals = Counter(each.split()[0] for each in done.elements())
    print(
        f"orders={orders} paid={totals['paid']} sent={totals['sent']}"
        f" by-new-code={totals['thanked']}"
        f" steps-that-acted-twice={len(crew.notes('try')) - done.total()} restarts={dict(faults)}"
    )
    return wrong


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--orders", type=int, default=1000)
    parser.add_argument("--minutes", type=float, default=10.0)
    options = parser.parse_args()
    sys.exit(check("orders", partial(run, orders=options.orders, seconds=60 * options.minutes)))
