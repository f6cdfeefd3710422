"""Torture test workers that run durable functions, and a checker for their events.

    python -m tests.faults.torture.runs ADDRESS NOTES SEED

Each attempt of a step returns a different random string. The events therefore show which attempt
was recorded, and whether all replays saw the same result. Besides plain orders, some runs receive
messages and are deleted, and some are cancelled with a cleanup. Others share a key, and must
execute one at a time and in order.
"""

import json
import os
import random
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import raft.shared
from raft.errors import RaftError
from raft.shared import RunNotFoundError, Shared, sleep, step, step_key, wait_for
from tests.faults.torture import parts
from tests.faults.torture.parts import Note

STEPS = 4  # of each order; the last one is of its child
MESSAGES = 3  # of each chat
KEYS = 3  # that all processes share
WAIT_TIMEOUT = 120.0  # seconds in which all runs end after the last repair
LONG_PAUSE = 17.0  # seconds: more than the lease of a worker


class Shop:
    """The durable functions of one process, and the clients that start them."""

    def __init__(self, address: str, path: Path, seed: int) -> None:
        self._shared, self._chance = (
            Shared(address, timeout=parts.WAIT_TIMEOUT),
            random.Random(seed),
        )
        self._notes = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._path, self._name = path, f"{path.stem}.{seed}"
        durable = self._shared.durable(tries=100, pause=0.1)
        self._pack = self._shared.durable(self.pack, tries=100, pause=0.1, most=3)
        self._sell, self._reserve, self._chat = map(durable, (self.sell, self.reserve, self.chat))
        self._post = durable(self.post)

    def _say(self, kind: str, **note: Any) -> None:
        line = json.dumps({"kind": kind, "at": time.monotonic()} | note)
        os.write(self._notes, line.encode() + b"\n")

    def _pause(self, longest: float) -> None:
        """Simulate work of a random duration, during which a fault can strike."""
        time.sleep(longest * self._chance.random())

    # ---- steps and durable functions ----

    def act(self, order: str, place: int | str) -> str:
        mark = os.urandom(6).hex()
        self._say("begun", step=f"{order}/{place}", key=step_key(), mark=mark)
        self._pause(0.2 if self._chance.random() < 0.95 else 4.0)
        if self._chance.random() < 0.05:
            raise InterruptedError(mark)
        return mark

    def _recorded(self, order: str, place: int, call: Any = step) -> str:
        mark = call(self.act, order, place)
        self._say("recorded", step=f"{order}/{place}", mark=mark)
        return mark

    def pack(self, order: str) -> str:
        return self._recorded(order, 3)

    def sell(self, order: str) -> list[str]:
        marks = [self._recorded(order, 0), self._recorded(order, 1)]
        sleep(0.2)
        marks.append(self._recorded(order, 2))
        wait_for("approved", timeout=1.0)
        return [*marks, self._pack.start(order).result()]

    def reserve(self, order: str) -> str:
        try:
            self._recorded(order, 0)
            sleep(2.0)
        finally:
            step(self.act, order, "release")
        return "expired"

    def chat(self, order: str) -> list[int]:
        messages: list[int] = []
        while len(messages) < MESSAGES:
            message = raft.shared.receive("line", timeout=3.0)
            self._say("received", step=f"{order}/message {len(messages)}", mark=message)
            if message is None:
                break
            if raft.shared.changed("reply"):
                self._recorded(order, message, step.using(tries=100, pause=0.1))
            messages.append(message)
        return messages

    def note_turn(self, order: str, key: int) -> None:
        self._say("turn", order=order, key=key, mark=step_key())

    def post(self, order: str, key: int) -> str:
        step(self.note_turn, order, key)
        sleep(0.1)
        step(self.note_turn, order, key)
        return order

    # ---- clients ----

    def _start(self, function: Any, order: str) -> Any:
        run = function.using(id=order).start(order)
        self._say("started", order=order, number=run.number, function=function.name)
        return run

    def _buy(self, order: str) -> None:
        run = self._start(self._sell, order)
        self._pause(2.0)
        self._start(self._sell, order)
        run.answer("approved")

    def _cancel(self, order: str) -> None:
        run = self._start(self._reserve, order)
        self._pause(2.5)
        run.cancel(cleanup=True)

    def _talk(self, order: str) -> None:
        run = self._start(self._chat, order)
        for number in range(2 * MESSAGES):
            run.send("line", number // 2, id=f"line {number // 2}")  # each message twice
            self._pause(0.3)
        if self._chance.random() < 0.5:
            self._say("ended", number=run.number, result=run.result(parts.WAIT_TIMEOUT))
            run.delete()
            self._start(self._chat, order)  # the id outlives its run

    def _queue(self, order: str) -> None:
        key, orders = self._chance.randrange(KEYS), [f"{order}.{n}" for n in range(3)]
        for _ in range(2):  # the second call is a retry
            runs = self._post.using(key=key).start_many([(each, key) for each in orders], orders)
            for each, run in zip(orders, runs, strict=True):
                self._say("started", order=each, number=run.number, function="post")

    def _repeat(self, client: Callable[[str], None], longest_pause: float) -> None:
        for number in count():
            if (self._path.parent / "enough").exists():
                return
            with suppress(RaftError, TimeoutError):
                client(f"{self._name}.{client.__name__[1:]}{number}")
            self._pause(longest_pause)

    def run(self) -> None:
        """Start runs and work on them, until the process is killed."""
        self._shared.work(threads=3)
        for client in self._cancel, self._talk, self._queue:
            threading.Thread(target=self._repeat, args=(client, 8.0), daemon=True).start()
        self._repeat(self._buy, 2.0)
        threading.Event().wait()


class Workers(parts.Workers):
    """Such processes, some of which are killed or paused now and then."""

    program = "tests.faults.torture.runs"

    def _pause_seconds(self) -> float:
        return LONG_PAUSE if self._chance.random() < 0.03 else super()._pause_seconds()

    def _finish(self) -> None:
        """Have no more runs started, and note what becomes of those that were."""
        (self._folder / "enough").touch()
        shared, until = (
            Shared(self._addresses[0], timeout=WAIT_TIMEOUT),
            time.monotonic() + WAIT_TIMEOUT,
        )
        with (self._folder / "worker-ends.notes").open("w") as ends:
            while unfinished := self._unfinished_runs():
                for number in unfinished:
                    try:
                        result = shared.run(number).result(max(0.0, until - time.monotonic()))
                    except RunNotFoundError as error:
                        if number not in self._unfinished_runs():
                            continue  # its client has just noted the result, and deleted the run
                        result = repr(error)
                    except (RaftError, TimeoutError) as error:
                        result = repr(error)
                    note = {"kind": "ended", "number": number, "result": result}
                    print(json.dumps(note), file=ends, flush=True)
        shared.close()

    def _unfinished_runs(self) -> set[int]:
        notes = self.notes()
        started = {note["number"] for note in notes if note["kind"] == "started"}
        return started - {note["number"] for note in notes if note["kind"] == "ended"}


def figures(notes: list[Note]) -> str:
    """Return how much was done."""
    results = {note["number"]: note["result"] for note in notes if note["kind"] == "ended"}
    steps = {note["step"] for note in notes if note["kind"] == "recorded"}
    messages = {
        note["step"] for note in notes if note["kind"] == "received" and note["mark"] is not None
    }
    return (
        f"runs={len(results)} steps={len(steps)}"
        f" tries-of-steps={sum(note['kind'] == 'begun' for note in notes)}"
        f" messages={len(messages)} cancelled={sum(map(_is_cancelled, results.values()))}"
        f" turns={len({note['order'] for note in notes if note['kind'] == 'turn'})}"
    )


def _is_cancelled(result: object) -> bool:
    return "the run was cancelled" in str(result)


def violations(notes: list[Note], _: object = None) -> list[str]:
    """Return what is wrong with the notes."""
    steps: dict[str, list[Note]] = defaultdict(list)
    for note in notes:
        if "step" in note:
            steps[note["step"]].append(note)
    wrong, marks = [], {}
    for name, some in steps.items():
        begun = [each for each in some if each["kind"] == "begun"]
        recorded = [each for each in some if each["kind"] != "begun"]
        marks[name] = recorded[0]["mark"] if recorded else None
        if len({each["key"] for each in begun}) > 1:
            wrong.append(f"step {name} has had two keys")
        if len({each["mark"] for each in recorded}) > 1:
            wrong.append(f"step {name} was recorded twice")
        if begun and recorded and max(e["at"] for e in begun) > min(e["at"] for e in recorded):
            wrong.append(f"step {name} began after it was recorded")
    return wrong + _wrong_runs(notes, marks) + _wrong_turns(notes)


def _wrong_turns(notes: list[Note]) -> list[str]:
    """Check that the runs of each key have executed one at a time, in the order of their numbers.

    Only the first try of a step counts, because a paused worker may execute a step late.
    """
    numbers = {note["order"]: note["number"] for note in notes if note["kind"] == "started"}
    turns = [note for note in notes if note["kind"] == "turn" and note["order"] in numbers]
    wrong, seen = [], set()
    latest: dict[int, str] = {}
    for note in sorted(turns, key=lambda note: note["at"]):
        if note["mark"] not in seen:
            seen.add(note["mark"])
            order, previous = note["order"], latest.get(note["key"], note["order"])
            if numbers[order] < numbers[previous]:
                wrong.append(f"order {order} has executed after {previous}, which has its key")
            latest[note["key"]] = order
    return wrong


def _wrong_runs(notes: list[Note], marks: dict[str, Any]) -> list[str]:
    """Check the runs. `marks` has the recorded result of each step that has begun, or None."""
    numbers: dict[tuple[str, str], set[int]] = defaultdict(set)
    for note in notes:
        if note["kind"] == "started":
            numbers[note["function"], note["order"]].add(note["number"])
    results = {note["number"]: note["result"] for note in notes if note["kind"] == "ended"}

    wrong = []
    for (function, order), (number, *more) in numbers.items():
        if more:
            wrong.append(f"order {order} has two runs")
        if more or number not in results:
            continue
        result = results[number]
        if function == "sell":
            is_right = result == [marks.get(f"{order}/{n}") for n in range(STEPS)]
        elif function == "post":
            is_right = result == order
        elif function == "chat":
            is_right = result == [n for n in range(MESSAGES) if marks.get(f"{order}/{n}")]
            is_right = is_right and result == list(range(len(result)))
        else:
            is_right = result == "expired" or _is_cancelled(result)
            if f"{order}/0" in marks and f"{order}/release" not in marks:
                wrong.append(f"order {order} was not cleaned up")
        if not is_right:
            wrong.append(f"order {order} has ended with {result}")
    return wrong


if __name__ == "__main__":
    Shop(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])).run()
