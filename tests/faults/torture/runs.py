"""Torture test workers that run a durable function, and a checker for their events.

    python -m tests.faults.torture.runs ADDRESS NOTES SEED

Each attempt of a step returns a different random string. The events therefore show which attempt
was recorded, and whether all replays saw the same result.
"""

from __future__ import annotations

import json
import os
import random
import sys
import threading
import time
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

from raft.errors import RaftError
from raft.shared import Shared, sleep, step, step_key, wait_for
from tests.faults.torture import parts
from tests.faults.torture.parts import Note

STEPS = 4  # of each run; the last one is of its child
PATIENCE = 120.0  # seconds in which all runs end after the last repair
LONG_PAUSE = 17.0  # seconds: more than the lease of a worker


def work(address: str, path: Path, seed: int) -> None:
    """Start runs and work on them, until the process is killed."""
    shared, chance = Shared(address, timeout=parts.PATIENCE), random.Random(seed)
    notes = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def say(kind: str, **note: Any) -> None:
        os.write(notes, json.dumps({"kind": kind, "at": time.monotonic()} | note).encode() + b"\n")

    def act(order: str, place: int) -> str:
        mark = os.urandom(6).hex()
        say("begun", step=f"{order}/{place}", key=step_key(), mark=mark)
        time.sleep(chance.random() * (0.2 if chance.random() < 0.95 else 4.0))
        if chance.random() < 0.05:
            raise InterruptedError(mark)
        return mark

    def recorded(order: str, place: int) -> str:
        mark = step(act, order, place)
        say("recorded", step=f"{order}/{place}", mark=mark)
        return mark

    @shared.durable(tries=100, pause=0.1, most=3)
    def pack(order: str) -> str:
        return recorded(order, 3)

    @shared.durable(tries=100, pause=0.1)
    def sell(order: str) -> list[str]:
        marks = [recorded(order, 0), recorded(order, 1)]
        sleep(0.2)
        marks.append(recorded(order, 2))
        wait_for("approved", timeout=1.0)
        return [*marks, pack.start(order).result()]

    shared.work(threads=3)
    for number in count():
        order = f"{path.stem}.{seed}.{number}"
        if (path.parent / "enough").exists():
            threading.Event().wait()
        with suppress(RaftError, TimeoutError):
            run = sell.using(id=order).start(order)
            say("started", order=order, number=run.number)
            time.sleep(2.0 * chance.random())
            say("started", order=order, number=sell.using(id=order).start(order).number)
            run.answer("approved")
        time.sleep(2.0 * chance.random())


class Workers(parts.Workers):
    """Such processes, some of which are killed or paused now and then."""

    program = "tests.faults.torture.runs"

    def _pause_seconds(self) -> float:
        return LONG_PAUSE if self._chance.random() < 0.03 else super()._pause_seconds()

    def _finish(self) -> None:
        """Have no more runs started, and note what becomes of those that were."""
        (self._folder / "enough").touch()
        shared, until = Shared(self._addresses[0], timeout=PATIENCE), time.monotonic() + PATIENCE
        with (self._folder / "worker-ends.notes").open("w") as ends:
            known: set[int] = set()
            while new := {n["number"] for n in self.notes() if n["kind"] == "started"} - known:
                known |= new
                for number in new:
                    try:
                        result = shared.run(number).result(max(0.0, until - time.monotonic()))
                    except (RaftError, TimeoutError) as error:
                        result = repr(error)
                    note = {"kind": "ended", "number": number, "result": result}
                    print(json.dumps(note), file=ends, flush=True)
        shared.close()


def figures(notes: list[Note]) -> str:
    """Return how much was done."""
    counts = Counter(note["kind"] for note in notes)
    steps = {note["step"] for note in notes if note["kind"] == "recorded"}
    return f"runs={counts['ended']} steps={len(steps)} tries-of-steps={counts['begun']}"


def violations(notes: list[Note], _: object = None) -> list[str]:
    """Return what is wrong with the notes."""
    steps: dict[str, list[Note]] = defaultdict(list)
    numbers: dict[str, set[int]] = defaultdict(set)
    for note in notes:
        if "step" in note:
            steps[note["step"]].append(note)
        elif note["kind"] == "started":
            numbers[note["order"]].add(note["number"])
    wrong, marks = [], {}
    for name, some in steps.items():
        begun = [each for each in some if each["kind"] == "begun"]
        recorded = [each for each in some if each["kind"] == "recorded"]
        marks[name] = recorded[0]["mark"] if recorded else None
        if len({each["key"] for each in begun}) > 1:
            wrong.append(f"step {name} has had two keys")
        if len({each["mark"] for each in recorded}) > 1:
            wrong.append(f"step {name} was recorded twice")
        if recorded and max(e["at"] for e in begun) > min(e["at"] for e in recorded):
            wrong.append(f"step {name} began after it was recorded")
    results = {note["number"]: note["result"] for note in notes if note["kind"] == "ended"}
    for order, (number, *more) in numbers.items():
        if more:
            wrong.append(f"order {order} has two runs")
        elif results.get(number, []) not in ([], [marks.get(f"{order}/{n}") for n in range(STEPS)]):
            wrong.append(f"order {order} has ended with {results[number]}")
    return wrong


if __name__ == "__main__":
    work(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
