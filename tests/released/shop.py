"""An application with durable functions in every state.

`begin` leaves runs half-finished, and `finish` completes them and describes what happened. Recorded
runs refer to its functions, steps and error class by name: do not rename them, or reorder steps.
"""

import builtins
import json
import threading
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import raft.errors
import raft.shared
from raft.shared import Run, RunFailedError, Shared, sleep, step, step_key, wait_for

TIMEOUT = 120.0  # seconds after which a wait has failed
LONG = 1e8  # seconds: three years, which never pass during a check
YEAR = 365 * 86400
VALUES = [None, 2.5, "é", b"\0", {"a": [1]}, Decimal("1.10"), datetime(2020, 1, 2, tzinfo=UTC)]

# These runs change state on a timer, so their state before `finish` depends on the machine's speed.
_ON_A_TIMER = ("sleeping", "timing out", "delayed", "interrupted")


class CardDeclinedError(Exception):
    """An application's own error, with an attribute that a replay must restore."""

    def __init__(self, code: int) -> None:
        super().__init__(f"declined with code {code}")
        self.code = code


def public_errors() -> dict[str, type[Exception]]:
    """Return the error classes that a program can name in an `except` clause."""
    return {
        name: value
        for module in (raft.errors, raft.shared)
        for name, value in vars(module).items()
        if isinstance(value, type) and issubclass(value, Exception) and not name.startswith("_")
    }


def make_error(name: str) -> Exception:
    """Return an instance of an error class of the library, whichever module defines it."""
    cls = public_errors().get(name) or next(c for c in _subclasses(Exception) if c.__name__ == name)
    return cls.__new__(cls, "on purpose")


def _subclasses(cls: type) -> Iterator[type]:
    for each in cls.__subclasses__():
        yield each
        yield from _subclasses(each)


def caught_as(error: BaseException) -> str:
    """Return the name of the most specific public class that catches an error."""
    known = vars(builtins) | public_errors() | {"CardDeclinedError": CardDeclinedError}
    return next(cls.__name__ for cls in type(error).__mro__ if known.get(cls.__name__) is cls)


def wait_until(condition: Callable[[], Any], what: str) -> Any:
    deadline = time.monotonic() + TIMEOUT
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.02)
    return found


class Shop:
    """The durable functions. Steps return their step keys, so results show which keys they got."""

    def __init__(self, shared: Shared, batches: list[str], *, is_broken: bool) -> None:
        """With `is_broken`, the step `ship` raises and the step `wrap` never returns."""
        self.shared = shared
        self.is_broken = is_broken
        self.executed: list[str] = []  # the keys of the steps that ran in this process
        self.functions = {
            "sell": shared.durable(self.sell),
            "remind": shared.durable(self.remind),
            "expire": shared.durable(self.expire),
            "bundle": shared.durable(self.bundle),
            "survive": shared.durable(self.survive),
            "deliver": shared.durable(self.deliver, tries=1),
            "redeliver": shared.durable(self.deliver, name="redeliver", tries=2, pause=3600),
        }
        for name in (f"pack {batch}" for batch in batches):
            self.functions[name] = shared.durable(self.pack, name=name, most=1)

    # ---- steps ----

    def _key(self) -> str:
        self.executed.append(step_key())
        return step_key()

    def charge(self) -> str:
        return self._key()

    def echo(self, value: Any) -> Any:
        self._key()
        return value

    def decline(self) -> None:
        self._key()
        raise CardDeclinedError(51)

    def fail(self, name: str) -> None:
        self._key()
        raise make_error(name)

    def send(self) -> list[str]:
        return [self._key(), step(self.charge)]  # a nested step has a key of its own

    def ship(self) -> str:
        key = self._key()
        if self.is_broken:
            raise KeyError("no address")
        return key

    def wrap(self) -> str:
        key = self._key()
        if self.is_broken:
            threading.Event().wait()  # until the process ends
        return key

    # ---- durable functions ----

    def sell(self, order: int, *, values: Any = None) -> list[Any]:
        found = [order, step(self.charge), step(self.echo, values)]
        try:
            step(self.decline)
        except CardDeclinedError as error:
            found += [error.code, str(error)]
        return [*found, wait_for("approved"), step(self.charge), step(self.send)]

    def remind(self, seconds: float) -> list[str]:
        first = step(self.charge)
        sleep(seconds)
        return [first, step(self.charge)]

    def expire(self, seconds: float) -> list[Any]:
        return [step(self.charge), wait_for("never", timeout=seconds), step(self.charge)]

    def bundle(self) -> list[Any]:
        sold = self.functions["sell"].start(1).result()
        return [sold, self.functions["remind"].start(0).result()]

    def survive(self, names: list[str]) -> dict[str, str]:
        """Catch an error of each class, and return the class that each has in the replay."""
        caught = {}
        for name in names:
            try:
                step(self.fail, name)
            except Exception as error:  # noqa: BLE001 - its class is the result
                caught[name] = caught_as(error)
        wait_for("approved")
        return caught

    def deliver(self) -> list[str]:
        return [step(self.charge), step(self.ship)]

    def pack(self) -> list[str]:
        return [step(self.charge), step(self.wrap)]

    def add_schedules(self) -> list[str]:
        """Define two functions that are due once a year, and return their names."""

        def new_year(due: datetime) -> str:
            return due.strftime("%m-%d %H:%M %z")

        def yearly(due: datetime) -> float:
            return due.timestamp() % YEAR

        self.shared.durable(new_year, cron="30 2 1 1 *", zone="Europe/Berlin")
        self.shared.durable(yearly, every=YEAR)
        return ["new_year", "yearly"]

    # ---- the first half, which needs a running worker ----

    def begin(self, batch: str, pause: float) -> dict[str, int]:
        """Bring a run into each state, and return their numbers. Timers expire after `pause`."""
        runs: dict[str, Run[Any]] = {}

        def start(label: str, function: str, *args: Any, until: str, **options: Any) -> Run[Any]:
            starter = self.functions[function].using(**{"id": f"{batch} {label}"} | options)
            named = {"values": VALUES} if function == "sell" else {}
            run = runs[label] = starter.start(*args, **named)
            wait_until(lambda: _has_reached(run, until), f"run {label!r} to reach {until!r}")
            return run

        start("done", "sell", 1, until="waiting").answer("approved", {"by": "Ada"})
        runs["done"].result(TIMEOUT)
        start("cancelled", "sell", 2, until="waiting").cancel()
        start("waiting", "sell", 3, until="waiting")
        start("waiting without an id", "sell", 4, until="waiting", id="")
        start("failed", "deliver", until="failed")
        start("failed without an id", "deliver", until="failed", id="")
        start("retrying", "redeliver", until="waiting")
        start("long asleep", "remind", LONG, until="waiting")
        child = self.shared.run(start("parent", "bundle", until="waiting").look().steps[0].result)
        wait_until(lambda: _has_reached(child, "waiting"), "the child run to wait")
        runs["child"] = child
        start("interrupted", f"pack {batch}", until="a step")
        start("ready", f"pack {batch}", until="ready", priority=5)
        start("delayed", "sell", 5, until="", delay=pause).answer("approved", "early")
        start("sleeping", "remind", pause, until="a step")
        start("timing out", "expire", pause, until="a step")
        return {f"{batch}: {label}": run.number for label, run in runs.items()}

    def begin_errors(self, label: str, names: list[str]) -> dict[str, int]:
        """Record a caught step error of each class in one run, and return its number."""
        run = self.functions["survive"].using(id=label).start(names)
        wait_until(lambda: _has_reached(run, "waiting"), "the step errors to be recorded")
        return {label: run.number}

    # ---- the second half ----

    def finish(self, numbers: dict[str, int], schedules: list[str]) -> dict[str, Any]:
        """Complete the runs, and describe them before and afterwards as JSON."""
        runs = {label: self.shared.run(number) for label, number in numbers.items()}
        found = {label: self._describe(label, run) for label, run in runs.items()}
        with self.shared.work():
            for label, run in runs.items():
                if label.endswith(("failed", "retrying")):
                    found[label]["repeat"] = run.repeat()
                elif label.endswith("failed without an id"):
                    found[label]["repeat"] = run.repeat(after=0)
                elif found[label]["function"] in ("sell", "survive"):
                    found[label]["answer"] = run.answer("approved", "late")
            deadline = time.monotonic() + TIMEOUT
            for label, run in runs.items():
                left = 0.0 if label.endswith("long asleep") else deadline - time.monotonic()
                found[label] |= _outcome(run, max(0.0, left))
            for name in schedules:
                found[name] = self._catch_up(name)
        for label, run in runs.items():
            if label.endswith(": done"):  # the same call again must find the same run
                again = self.functions["sell"].using(id=run.look().id).start(1, values=VALUES)
                found[label]["started again"] = again.number != run.number
        text = json.dumps({"runs": found, "executed": sorted(self.executed)})
        for label, number in numbers.items():  # the keys of a run without an id have its number
            text = text.replace(str(number), f"<{label}>")
        return json.loads(text)

    def _describe(self, label: str, run: Run[Any]) -> dict[str, Any]:
        info = run.look()
        found = {
            "function": info.function,
            "id": info.id,
            "arguments": repr([info.args, info.named]),
            "priority": info.priority,
        }
        if info.id:
            found["found by id"] = self.functions[info.function].run(info.id).number == run.number
        if not label.endswith(_ON_A_TIMER):
            found |= {
                "state": info.state,
                "tries": info.tries,
                "steps": [f"{each.name}: {_show(each.result)}" for each in info.steps],
                "answers": repr(info.answers),
            }
        return found

    def _catch_up(self, name: str) -> dict[str, Any]:
        """Wait for the one run that makes up for missed due times. A new schedule has none."""
        wait_until(lambda: len(self.shared.runs(name, state="done")) > 1, f"schedule {name}")
        *_, missed, recorded = (run.look() for run in self.shared.runs(name, state="done"))
        return {"id": recorded.id, "results": [recorded.result, missed.result]}


def _has_reached(run: Run[Any], goal: str) -> bool:
    info = run.look()
    return bool(info.steps) if goal == "a step" else goal in ("", info.state)


def _show(value: Any) -> str:
    return caught_as(value) if isinstance(value, BaseException) else repr(value)


def _outcome(run: Run[Any], timeout: float) -> dict[str, Any]:
    try:
        result = run.result(timeout)
    except RunFailedError as error:
        return {"result": f"failed with {_show(error.__cause__)}"}
    except TimeoutError:
        return {"result": f"still {run.look().state}"}
    return {"result": result if isinstance(result, dict) else repr(result)}
