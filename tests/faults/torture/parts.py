"""Torture test workers that use shared locks, queues and counters, and a checker for their events.

    python -m tests.faults.torture.parts ADDRESS NOTES SEED

The torture test also kills and pauses the workers. Events are written to NOTES, one JSON value per
line. Their timestamps come from the monotonic clock, which all processes share.
"""

import fcntl
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from itertools import count, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import cbor2

from raft.errors import NotAppliedError, RaftError
from raft.shared import Shared

if TYPE_CHECKING:
    from tests.faults.torture.servers import World

PROCESSES = 4
LOCKS = ("a", "b")
TTL = 1.0  # seconds, of locks and of items that are taken
SURE = 0.98 * TTL  # of an item, as its taker counts
WAIT_TIMEOUT = 5.0  # seconds for an answer

Note = dict[str, Any]


class Worker:
    """The threads of one process."""

    def __init__(self, address: str, notes: Path, seed: int) -> None:
        self._shared = Shared(address, timeout=WAIT_TIMEOUT)
        self._notes = os.open(notes, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        self._folder = notes.parent
        self._chance = random.Random(seed)
        self._name = f"{notes.stem}.{seed}"
        self._pause = threading.Event()

    def run(self) -> None:
        """Work until the process is killed."""
        for step in (*[self._hold] * 3, self._put, self._take, self._take, self._count):
            threading.Thread(target=self._repeat, args=[step, count()], daemon=True).start()
        self._pause.wait()

    def _repeat(self, step: Callable[[int], None], numbers: Iterable[int]) -> None:
        for number in numbers:
            try:
                step(number)
            except RaftError, TimeoutError:
                pass  # it is in the notes, if it matters
            self._wait(0.1)

    def _wait(self, longest: float) -> None:
        self._pause.wait(self._chance.random() * longest)

    def _say(self, kind: str, **note: Any) -> None:
        os.write(self._notes, json.dumps({"kind": kind} | note).encode() + b"\n")

    def _hold(self, _: int) -> None:
        """Have a lock for a while, and write its token, perhaps too late."""
        name = self._chance.choice(LOCKS)
        with self._shared.lock(name, ttl=TTL, wait=WAIT_TIMEOUT) as lock:
            begun = until = None
            end = time.monotonic() + 2 * TTL * self._chance.random()
            while (now := time.monotonic()) and lock.is_held():
                begun, until = begun or now, now
                if now > end:
                    break
                self._wait(0.02)
            was_held = lock.is_held()
            is_written = write_token(self._folder / f"lock-{name}", lock.token)
            is_wrong = not is_written and lock.is_held()
            note = {"begun": begun, "until": until, "was_held": was_held, "written": is_written}
            self._say("hold", name=name, token=lock.token, is_wrong=is_wrong, **note)

    def _put(self, number: int) -> None:
        item = f"{self._name}.{number}"
        self._say("put", item=item)
        try:
            self._shared.queue("work", lease=TTL).put(item)
        except NotAppliedError:
            self._say("refused", item=item)
            raise
        self._say("is put", item=item)

    def _take(self, _: int) -> None:
        """Take an item; remove it, perhaps too late, or put it back."""
        asked = time.monotonic()
        wait = self._chance.choice([0.0, 1.0])
        work = self._shared.queue("work", lease=TTL).take(wait)
        note = {"item": work.value, "asked": asked, "got": time.monotonic()}
        self._say("take", **note)
        self._wait(0.1 if self._chance.random() < 0.9 else 2 * TTL)
        note["until"] = time.monotonic()
        if self._chance.random() < 0.1:
            try:
                with work:
                    raise InterruptedError  # as the user's code may
            except InterruptedError:
                self._say("left", **note)
        else:
            self._say("end", **note)
            work.done()
            self._say("done", item=work.value, at=time.monotonic())

    def _count(self, _: int) -> None:
        self._say("add")
        try:
            number = self._shared.counter("all").add()
        except NotAppliedError:
            self._say("not added")
            raise
        self._say("added", number=number)


def write_token(path: Path, token: int) -> bool:
    """Write a token, as to a resource that refuses a lower one than it has seen."""
    with path.open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        if token < int((file.read().split() or ["0"])[-1]):
            return False
        file.write(f"{token}\n")
        return True


class Workers:
    """Processes at work, some of which are killed or stopped now and then."""

    program = "tests.faults.torture.parts"

    def __init__(self, world: World, folder: Path, seed: int) -> None:
        self._chance = random.Random(seed)
        self._folder = folder
        self._addresses = [server.address for server in world.servers.values()]
        self._starts = 0
        self.counts: Counter[str] = Counter()
        self._processes = [self._start(number) for number in range(PROCESSES)]
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._strike)
        self._thread.start()

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        self._starts += 1
        address = self._addresses[number % len(self._addresses)]
        path = self._folder / f"worker-{number}"
        arguments = address, str(path.with_suffix(".notes")), str(self._starts)
        with path.with_suffix(".log").open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-m", self.program, *arguments],
                stderr=log,
                cwd=Path(__file__).parents[3],
            )

    def _strike(self) -> None:
        while not self._ended.wait(self._chance.random() * 4.0):
            number = self._chance.randrange(PROCESSES)
            process = self._processes[number]
            if self._chance.random() < 0.3:
                self.counts["kill_worker"] += 1
                process.kill()
                process.wait()
                self._processes[number] = self._start(number)
            else:
                self.counts["pause_worker"] += 1
                process.send_signal(signal.SIGSTOP)
                self._ended.wait(self._pause_seconds())
                process.send_signal(signal.SIGCONT)

    def _pause_seconds(self) -> float:
        return self._chance.random() * 3 * TTL

    def _finish(self) -> None:
        """Do what is left for the time after the last fault."""

    def end(self) -> None:
        """End all processes."""
        self._ended.set()
        self._thread.join()
        try:
            self._finish()
        finally:
            for process in self._processes:
                process.kill()
                process.wait()

    def notes(self) -> list[Note]:
        """Return all notes; those of one thread are in order."""
        paths = sorted(self._folder.glob("worker-*.notes"))
        return [json.loads(line) for path in paths for line in path.read_text().splitlines()]


def figures(notes: list[Note]) -> str:
    """Return how much was done."""
    counts = Counter(note["kind"] for note in notes)
    late = [note for note in notes if note["kind"] == "hold" and not note["was_held"]]
    refused = sum(not note["written"] for note in late)
    return (
        f"locks={counts['hold']} lost={len(late)} late-writes-refused={refused}"
        f" items={counts['is put']} taken={counts['take']} done={counts['done']}"
        f" counted={counts['added']}"
    )


def violations(notes: list[Note], state: dict[str, Any]) -> list[str]:
    """Return what is wrong with notes, and with the state that all servers have in the end."""
    by_kind: dict[str, list[Note]] = defaultdict(list)
    for note in notes:
        by_kind[note["kind"]].append(note)
    return [
        *_wrong_locks(by_kind["hold"]),
        *_wrong_items(by_kind, state.get("queue/work", {})),
        *_wrong_numbers(by_kind, state.get("counter/all", {})),
    ]


def _wrong_locks(holds: list[Note]) -> list[str]:
    wrong = [f"a write was refused while its lock was held: {each}" for each in holds]
    wrong = [text for text, each in zip(wrong, holds, strict=True) if each["is_wrong"]]
    for name in LOCKS:
        held = [each for each in holds if each["name"] == name and each["begun"]]
        wrong += overlaps(f"lock {name}", held)
        held.sort(key=lambda each: each["begun"])
        wrong += [
            f"tokens of lock {name} do not rise: {one} {two}"
            for one, two in pairwise(held)
            if two["token"] <= one["token"]
        ]
    return wrong


def overlaps(what: str, times: list[Note]) -> list[str]:
    """Return where one begins before another's end."""
    wrong, latest = [], None
    for each in sorted(times, key=lambda each: each["begun"]):
        if latest is not None and each["begun"] < latest["until"]:
            wrong.append(f"{what} had two owners: {latest} {each}")
        if latest is None or each["until"] > latest["until"]:
            latest = each
    return wrong


def _wrong_items(notes: dict[str, list[Note]], left: dict[str, list[Any]]) -> list[str]:
    there = {cbor2.loads(bytes.fromhex(value)) for value, *_ in left.values()}
    done_at = {each["item"]: each["at"] for each in notes["done"]}
    begun_to_end = {each["item"] for each in notes["end"]}
    is_put = {each["item"] for each in notes["is put"]}
    refused = {each["item"] for each in notes["refused"]}
    found = there | {each["item"] for each in notes["take"]}
    wrong = {
        "acknowledged and lost": is_put - there - begun_to_end,
        "refused and there": refused & found,
        "done and still there": done_at.keys() & there,
        "done twice": {i for i, n in Counter(e["item"] for e in notes["done"]).items() if n > 1},
        "taken after it was done": {
            each["item"]
            for each in notes["take"]
            if each["asked"] > done_at.get(each["item"], each["asked"])
        },
    }
    found_wrong = [f"items {what}: {sorted(items)}" for what, items in wrong.items() if items]
    owners: dict[str, list[Note]] = defaultdict(list)
    for each in notes["end"] + notes["left"]:
        until = min(each["until"], each["asked"] + SURE)
        if each["got"] < until:
            owners[each["item"]].append(each | {"begun": each["got"], "until": until})
    for item, times in owners.items():
        found_wrong += overlaps(f"item {item}", times)
    return found_wrong


def _wrong_numbers(notes: dict[str, list[Note]], left: dict[str, list[Any]]) -> list[str]:
    numbers = [each["number"] for each in notes["added"]]
    value = cbor2.loads(bytes.fromhex(left[""][0])) if left else 0
    most = len(notes["add"]) - len(notes["not added"])
    wrong = []
    if len(set(numbers)) != len(numbers):
        wrong.append("two callers have had the same number")
    if not len(numbers) <= value <= most:
        wrong.append(f"counted {value}, but {len(numbers)} to {most} were added")
    return wrong


if __name__ == "__main__":
    Worker(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3])).run()
