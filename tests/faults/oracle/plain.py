"""Executes a generated program once as plain Python, which defines what its durable run must do.

A step is an ordinary call that is retried in place. A wait returns at once, with the answer or
message that `host.py` sends to the durable run.
"""

import asyncio
import copy
import inspect
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

from tests.faults.oracle import world


class RunFailedError(Exception):
    pass


class Step:
    """Stands in for `raft.shared.step`."""

    def __init__(self) -> None:
        self.keys: list[object] = []  # of the steps in progress, the innermost last

    def __call__(self, function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        return self.using(tries=world.TRIES)(function, *args, **named)

    def using(self, *, tries: int, pause: float = 0, final: Any = ()) -> Callable[..., Any]:
        def is_final(error: Exception) -> bool:
            return final(error) if inspect.isfunction(final) else isinstance(error, final)

        def call(function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
            self.keys.append(object())
            try:
                for remaining in reversed(range(tries)):
                    try:
                        result = function(*args, **named)
                        return asyncio.run(result) if inspect.iscoroutine(result) else result
                    except Exception as error:
                        if not remaining or is_final(error):
                            raise
            finally:
                self.keys.pop()

        return call


class Child:
    """Stands in for a second durable function."""

    def __init__(self, step: Step) -> None:
        self._step = step

    def __call__(self, *args: Any) -> Any:
        return self._step(world.act_in_child, *args)

    def start(self, *args: Any) -> Any:
        return ChildRun(partial(self, *args))


class Function:
    """Stands in for a durable function whose runs execute in the order of their starts."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._function = function
        self._pending: list[PendingRun] = []

    def using(self, *, key: int, replace: bool = False, **_: object) -> Any:
        return SimpleNamespace(start=partial(self._start, key, replace))

    def start(self, *args: Any) -> PendingRun:
        return self._start(None, False, *args)

    def start_many(self, calls: list[tuple[Any, ...]], keys: list[int]) -> list[PendingRun]:
        return [self._start(key, False, *args) for args, key in zip(calls, keys, strict=True)]

    def _start(self, key: int | None, replace: bool, *args: Any) -> PendingRun:
        if not (replace and self._pending and self._pending[-1].key == key):
            self._pending.append(PendingRun(key, self._execute_all))
        self._pending[-1].args = copy.deepcopy(args)
        return self._pending[-1]

    def _execute_all(self) -> None:
        while self._pending:
            run = self._pending.pop(0)
            with suppress(ConnectionError):  # no program waits for a run that fails
                run.value = self._function(*run.args)


@dataclass
class PendingRun:
    key: int | None
    execute: Callable[[], None]
    args: tuple[Any, ...] = ()
    value: Any = None

    def result(self) -> Any:
        self.execute()
        return self.value


class ChildRun:
    def __init__(self, call: Callable[[], Any]) -> None:
        self._call = call

    def result(self) -> Any:
        try:
            return self._call()
        except ConnectionError as error:
            raise RunFailedError from error


class Inputs:
    """Stands in for the waits."""

    def __init__(self) -> None:
        self._reads: Counter[str] = Counter()

    def wait_for(self, name: str, timeout: float | None = None) -> Any:
        self._reads[name] += 1
        if name == "cancel":
            raise asyncio.CancelledError
        if name.startswith("review"):  # the author of such a loop expects a second answer
            return "no" if self._reads[name] == 1 else "yes"
        return name if name in ("go", "early") else None

    def receive(self, name: str, timeout: float | None = None) -> int | None:
        self._reads[name] += 1
        count = self._reads[name]
        return None if name == "slow" and count % 2 else count


def execute(
    source: str, seen: list[world.Effect], *, was_edited: bool
) -> tuple[list[world.Effect], tuple[str, Any]]:
    """Return a program's effects, and how it ends.

    Where Python leaves a choice, follow the effects `seen` in the durable run. That applies to the
    order of a set, and to the result of `changed` if the code was edited during the run.
    """
    actions = [each.action for each in seen]

    def in_order(label: int, prefix: str, items: Iterable[str]) -> list[str]:
        visits = [*actions, *(("visit", label, prefix + item) for item in sorted(items))]
        return sorted(items, key=lambda item: visits.index(("visit", label, prefix + item)))

    def changed(name: str) -> bool:
        return not was_edited or any(name == f"edit {a[1]}" for a in actions if a[0] == "added")

    step, inputs = Step(), Inputs()
    names = {
        "step": step,
        "once": step.using(tries=1),
        "step_key": lambda: step.keys[-1],
        "sleep": lambda _: None,
        "wait_for": inputs.wait_for,
        "receive": inputs.receive,
        "changed": changed,
        "child": Child(step),
        "bill": Function(world.bill),
        "queued": Function(world.queued),
        "RunFailedError": RunFailedError,
        "clock": lambda: 0.0,
        "in_order": in_order,
    }
    main = world.load("<plain>", source, names)
    world.effects.clear()
    try:
        end = "done", main(*world.arguments())
    except asyncio.CancelledError:
        end = "failed", "cancelled"
    except Exception as error:  # noqa: BLE001 - the program's outcome
        end = "failed", world.classify(error)
    return list(world.effects), end
