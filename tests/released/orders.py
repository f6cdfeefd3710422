"""Half-finished runs that use typed values and version 4 of the shared parts, both new in 0.2.0.

`record` runs the old code of an application, and `finish` its new code, in which `deliver` has a
branch under `changed`. Recorded runs refer to its functions, steps and fields by name: do not
rename or reorder them.
"""

import enum
import json
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel

from raft.backup import restore_backup
from raft.shared import (
    Run,
    RunFailedError,
    Shared,
    changed,
    receive,
    step,
    step_key,
    wait_for,
)
from tests.released.durable import BATCHES, HOW, compare_stored
from tests.released.nodes import Ledger, leading, running, unpack
from tests.released.shop import LONG, TIMEOUT, wait_until


class Size(enum.Enum):
    SMALL = 1
    LARGE = 2


@dataclass
class Item:
    name: str
    size: Size
    price: Decimal
    box: tuple[int, int] = (1, 2)
    notes: list[str] = field(default_factory=list)


class Card(BaseModel):
    kind: Literal["card"] = "card"
    key: str
    at: datetime
    valid: timedelta


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"
    key: str


def make_item() -> Item:
    return Item("tea", Size.LARGE, Decimal("1.10"))


class Orders:
    """The durable functions. Steps return their step keys, so results show which keys they got."""

    def __init__(self, shared: Shared, *, is_old: bool) -> None:
        """With `is_old`, the step `ship` raises, and `deliver` lacks its new branch."""
        self.shared = shared
        self.is_old = is_old
        self.executed: list[str] = []  # the keys of the steps that ran in this process
        self.functions = {
            each.__name__: shared.durable(each, tries=1)
            for each in (self.buy, self.deliver, self.insist, self.review, self.hold, self.split)
        }

    # ---- steps ----

    def charge(self) -> str:
        self.executed.append(step_key())
        return step_key()

    def pay(self, item: Item) -> list[Card | Cash]:
        item.notes.append("paid")  # a replay must repeat this change
        at = datetime(2020, 1, 2, tzinfo=UTC)
        return [Card(key=self.charge(), at=at, valid=timedelta(days=3)), Cash(key="rest")]

    def label(self) -> str:
        return self.charge()

    def ship(self) -> str:
        key = self.charge()
        if self.is_old:
            raise KeyError("no address")
        return key

    # ---- durable functions ----

    def buy(self, item: Item) -> tuple[Item, list[Card | Cash]]:
        payments = step(self.pay, item)
        wait_for("approved")
        return item, payments

    def deliver(self) -> list[str]:
        """A run that has failed in `ship` must keep to the old branch. Only its error tells so."""
        found = [step(self.charge)]
        if not self.is_old and changed("label"):
            found.append(step(self.label))
        return [*found, step(self.ship)]

    def insist(self) -> str:
        return step.using(tries=2, pause=3600)(self.ship)

    def review(self) -> list[Any]:
        found = [changed("review")]
        while (comment := receive("comment")) != "approved":
            found += [comment, step(self.charge)]
        return found

    def hold(self, name: str) -> list[str]:
        try:
            return [name, step(self.charge), wait_for("approved")]
        except BaseException:
            step(self.label)
            wait_for("cleaned")
            raise

    def split(self) -> list[list[str]]:
        children = self.functions["hold"].start_many([("a",), ("b",)])
        return [child.result() for child in children]

    # ---- the two halves ----

    def begin(self, batch: str) -> dict[str, int]:
        """Bring runs into the states of version 4, and return their numbers. Needs a worker."""
        runs: dict[str, Run[Any]] = {}

        def settle(run: Run[Any], state: str, steps: int) -> None:
            def is_settled() -> bool:
                info = run.look()
                return info.state == state and len(info.steps) >= steps

            wait_until(is_settled, f"{run.look().id!r} to be {state}")

        def start(label: str, name: str, *args: Any, state: str = "waiting", **options: Any) -> Any:
            starter = self.functions[name].using(id=f"{batch} {label}", **options)
            run = runs[label] = starter.start(*args)
            settle(run, state, 0)
            return run

        start("typed", "buy", make_item())
        start("typed and done", "buy", make_item()).answer("approved", True)
        settle(runs["typed and done"], "done", 1)
        start("failed in a step", "deliver", state="failed")
        start("retrying a step", "insist")
        start("with messages", "review").send("comment", "shorter", id="first")
        settle(runs["with messages"], "waiting", 2)
        start("cleaning up", "hold", "cancelled").cancel(cleanup=True)
        settle(runs["cleaning up"], "waiting", 3)
        start("holding a key", "hold", "first", key=batch)
        start("waiting for a key", "hold", "second", key=batch)
        start("delayed", "hold", "old", key=f"{batch} 2", delay=LONG)
        hold = self.functions["hold"]
        hold.using(key=f"{batch} 2", delay=LONG, replace=True).start("replaced")
        start("deleted", "deliver", state="failed").delete()
        del runs["deleted"]
        start("parent", "split")
        many = hold.start_many([("c",), ("d",)], ids=[f"{batch} c", f"{batch} d"])
        runs |= {"first of many": many[0], "second of many": many[1]}
        wait_until(self._is_idle, "the children to wait")
        return {f"{batch}: {label}": run.number for label, run in runs.items()}

    def _is_idle(self) -> bool:
        return all(run.look().state not in ("ready", "running") for run in self.shared.runs())

    def finish(self, numbers: dict[str, int]) -> dict[str, Any]:
        """Complete the runs, and describe them before and afterwards as JSON."""
        runs = {label: self.shared.run(number) for label, number in numbers.items()}
        found: dict[str, Any] = {}
        for label, run in runs.items():
            info = run.look()
            found[label] = {
                "state": info.state,
                "arguments": repr(info.args),
                "steps": [each.name for each in info.steps],
                "last line of the error": info.error.rpartition("\n")[2],
            }
        with self.shared.work():
            for label, run in runs.items():
                if label.endswith(("a step", "delayed")):
                    found[label]["repeat"] = run.repeat()
                elif label.endswith("with messages"):
                    run.send("comment", "a duplicate", id="first")
                    run.send("comment", "approved")
            for run in (*self.shared.runs("buy"), *self.shared.runs("hold")):
                run.answer("cleaned" if "cleaning" in run.look().id else "approved", "yes")
            deadline = time.monotonic() + TIMEOUT
            for label, run in runs.items():
                try:
                    found[label]["result"] = repr(run.result(max(0, deadline - time.monotonic())))
                except (RunFailedError, TimeoutError) as error:
                    found[label]["result"] = type(error).__name__
            for batch in BATCHES:  # the same call again must find the same run
                again = self.functions["buy"].using(id=f"{batch} typed").start(make_item())
                found[f"{batch}: typed"]["found again"] = again.number == numbers[f"{batch}: typed"]
            found["new"] = self.functions["deliver"].using(id="new").start().result(TIMEOUT)
        report: dict[str, Any] = json.loads(json.dumps({"runs": found, "executed": self.executed}))
        return report


# ---- each in a process of its own ----


def record(folder: str) -> dict[str, int]:
    """Leave half-finished runs in a snapshot, and in the log after it."""
    with running(Path(folder), HOW, Ledger()) as node:
        leading([node])
        shared = Shared(node, timeout=TIMEOUT)
        orders = Orders(shared, is_old=True)
        with shared.work():
            numbers = orders.begin("snapshot")
            node.snapshot().result(TIMEOUT)
            return numbers | orders.begin("log")


def finish(folder: str, backup: str, numbers: dict[str, int]) -> dict[str, Any]:
    """Finish the runs in a folder, or those of a backup if one is given."""
    with running(Path(folder), HOW, Ledger()) as node:
        leading([node])
        if backup:
            restore_backup(node, backup, TIMEOUT)
        return Orders(Shared(node, timeout=TIMEOUT), is_old=False).finish(numbers)


# ---- in the process of the check ----


def check_orders(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        stored = unpack(state / "orders.tar.xz", Path(temp))
        yield from compare_stored(finish, stored / "n1", stored / "backup.raft", promised)
