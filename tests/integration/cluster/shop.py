"""A sample application that uses every shared primitive, for tests of the admin web page."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from raft.shared import Run, Shared, sleep, step, wait_for
from raft.testing.cluster import wait_for as until
from tests.integration.cluster.helpers import WAIT_TIMEOUT


def charge(order: Any, cents: int) -> str:
    return f"payment of {cents} for {order}"


def send(order: Any) -> None:
    raise ConnectionError(f"the carrier refuses the address of {order}")


def sell(order: Any, cents: int, then: str = "") -> str:
    payment = step(charge, order, cents)
    if then == "wait":
        wait_for("approved", timeout=7 * 86400)
    if then == "sleep":
        sleep(3 * 3600)
    if then == "fail":
        step(send, order)
    return payment


@contextmanager
def shop(shared: Shared, order: str = "order") -> Iterator[dict[str, Run[Any]]]:
    """Hold a lock and run a worker; yield runs that have come to rest, by what they do."""
    selling = shared.durable(sell, tries=1)
    mailing = shared.durable(send, name="mail", tries=3, pause=1200)
    runs: dict[str, Run[Any]] = {
        then: selling.using(id=f"{order} {number}").start(f"{order} {number}", 900, then=then)
        for number, then in enumerate(("finish", "wait", "sleep", "fail"), 17)
    }
    runs["delay"] = selling.using(id=f"{order} 21", delay=600).start(f"{order} 21", 900)
    runs["retry"] = mailing.start(order)
    shared.dict("prices").update({"tea": 3, "coffee": 4, "cake": 5})
    shared.counter("invoice").add()
    for number in range(3):
        shared.queue("exports").put(number)
    with shared.work(2), shared.lock(f"{order} report"), shared.queue("exports").take():
        until(
            lambda: not {r.look().state for r in runs.values()} & {"ready", "running"}, WAIT_TIMEOUT
        )
        yield runs
