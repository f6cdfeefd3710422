"""Histories of commands for the shared parts, in the bytes that released clients send.

A history is generated against a state machine, because the commands of durable functions
refer to run numbers and tokens from earlier answers. This module imports nothing from `raft`.
"""

import random
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import cbor2

SECOND = 10**9
SESSIONS = ["n1/1-aa", "n1/2-bb", "n2/3-cc"]  # the first three entries of a history open them
KEYS = ["", "a", "b", "c", "é", "0", "1"]
# Not bytes: where they end together with strings, 8be7f14 raises at each later command. Nobody can
# decide the same, so no client sends them any more.
ODD_KEYS = [5, None, 1.5, True, "x" * 20_000]
TIMES, ODD_TIMES = [None, None, 0.5, 1.0, 15, 60.0], [0, -1.0, 1e300, float("inf"), "x"]
VALUES = [cbor2.dumps(each) for each in (0, 1, "x", None, [1], 2.5, 10**12, b"z" * 50)]
ODD_ARGUMENTS = [None, "x", b"x", -1, 0, 1.5, True, 1 << 62, [], {}]

# Positions in the list that the query `run` and the command `next` answer with.
_NUMBER, _STATE, _TOKEN, _STEPS, _ANSWERS = 0, 6, 7, 21, 22
_ALL = 10_000  # runs in a list; which ones a shorter list has depends on the last restore

# What the histories must reach. Otherwise they would prove little.
REQUIRED = """
    above: accepted, answer: accepted, answer: declined, cancel: accepted, cancel: declined,
    due: early, due: started, due: no run, next: got a run, next: no run, next: declined,
    note: accepted, note: declined, quit: accepted, repeat: accepted, repeat: declined,
    report: accepted, report: declined, start: accepted, start: same id, start: declined,
    work: accepted, state: ready, state: running, state: waiting, state: done, state: failed,
    run: slept, run: got the result of another run, run: forgotten,
    advance: accepted, delay: accepted, delay: declined, enable: accepted, exchange: got a run,
    exchange: no run, exchange: declined, forget: accepted, forget: declined, interrupt: accepted,
    interrupt: declined, reply: accepted, reply: declined, rewind: accepted, rewind: declined,
    send: accepted, send: declined, starts: accepted, starts: declined, stop: accepted,
    stop: declined, tick: early, tick: started, tick: no run, unschedule: accepted
"""


def encode(version: int, *command: Any) -> bytes:
    """Return a command for a version of the shared parts. Queries all have version 1."""
    return b"\0raft.shared %d\n" % version + cbor2.dumps(list(command))


class History:
    """Applies random events to a state machine, and counts what they reach."""

    def __init__(self, seed: int, apply: Callable[..., Any]) -> None:
        """`apply` takes an event, and returns its answer or its exception."""
        self.reached: Counter[str] = Counter()
        self._apply = apply
        self._random = random.Random(seed)
        self._odd = 0.1 * (seed % 2)  # every other history has odd keys, times and arguments
        self._index, self._term, self._now = 0, 1, 1_700_000_000 * SECOND
        self._versions = [0, 1]
        self._runs = [1]
        for session in SESSIONS:
            server, _, name = session.partition("/")
            self._append(b"", f"once/{server}/open/{name.partition('-')[2]}")

    def _append(self, data: bytes, extensions: str) -> Any:
        self._index += 1
        return self._apply("apply", self._index, self._term, data, extensions.encode(), self._now)

    def _send(self, version: int, *command: Any, session: str = "") -> Any:
        extensions = session and f"once/{session}/{self._index}/{self._index}/"
        return self._append(encode(version, *command), extensions)

    def _query(self, *question: Any) -> Any:
        return self._apply("query", encode(1, *question))

    def _checkpoint(self) -> None:
        # A session keeps its last answer. Replace it, because the text of an error may change.
        for session in SESSIONS:
            self._send(1, "delete", "", [], None, session=session)
        self._apply("snapshot")

    def run(self, length: int, newest: int) -> None:
        """Apply `length` commands of versions up to `newest`, which come into use one by one."""
        r = self._random
        steps = [0, 1000, 10**6, 10**8, SECOND, 20 * SECOND]
        weights = [20, 20, 20, 40, 10, 1]
        for count in range(1, length + 1):
            if count % 20 == 0 and count // 20 < newest:
                self._apply("use", count // 20 + 1)
            if r.random() < 0.01:  # another leader, with another clock
                self._term += 1
                self._now += r.randint(-1000 * SECOND, 1000 * SECOND)
            self._now += r.choices(steps, weights)[0]
            self._versions = [*self._versions[-30:], max(self._versions[-1] + 1, self._now // 1000)]
            session = r.choice(["", *SESSIONS])
            if r.random() < 0.2:
                self._send(1, *self._key_command(), session=session)
            elif count > length // 10 and r.random() < 0.4:
                self._v4_command(session)
            else:
                self._run_command(session)
            if count % 10 == 0:
                self._query("sizes")
            if count % 200 == 0:
                self._inspect()
                self._checkpoint()

    def run_to_limits(self, newest: int) -> None:
        """Exceed the limits of answers and bytes of a run, and of ended runs."""
        self._apply("use", newest)
        for count, size in ((1001, 0), (9, 1 << 20)):
            run = self._send(3, "start", "f", "", b"", b"", 0, 0, 0, 0)
            answers = [self._send(3, "answer", run, f"{i}", bytes(size)) for i in range(count)]
            assert answers[0] is True
            assert answers[-1] is False
        runs = []
        for _ in range(10_001):
            runs.append(self._send(3, "start", "g", "", b"", b"", 0, 0, 0, 0))
            self._send(3, "cancel", runs[-1], b"x", "", SECOND)
        assert [self._query("result", run) for run in runs[:2]] == [b"", b"x"]
        # Failed runs are all kept, and results have room beside the answers.
        self._send(4, "enable")
        (run, failed), _ = self._send(4, "starts", "g", [["", b"", b"", ""]] * 2, *[0] * 4, False)
        self._send(4, "stop", failed, b"x", "", SECOND)
        assert self._query("result", runs[1]) == b"x"
        assert [self._send(4, "send", run, "m", b"", b"") for _ in range(1001)][-2:] == [
            True,
            None,
        ]
        assert self._send(4, "reply", run, f"run {failed}", b"")

    def _key_command(self) -> tuple[Any, ...]:
        r, pick = self._random, self._random.choice
        owners = [b"o%d" % i for i in range(6)]

        def key() -> Any:
            return pick(ODD_KEYS if r.random() < self._odd else KEYS)

        ttl = pick(ODD_TIMES if r.random() < self._odd else TIMES)
        version = pick([None, None, *self._versions])
        part, held = pick(["dict/a", "dict/b", "counter/c"]), pick(["lock/a", "semaphore/a"])
        queue, item = pick(["queue/a", "queue/b"]), f"{pick(self._versions):020d}"
        places = 1 if held[0] == "l" else pick([1, 3])
        several = {key(): pick(VALUES) for _ in range(r.randint(0, 3))}
        return pick(
            [
                ("set", part, several, ttl, version),
                ("set", "dict/cache", {f"k{r.randint(0, 99)}": b"\1"}, ttl, None, 10, 3),
                ("delete", part, [key() for _ in range(r.randint(0, 3))], version),
                ("delete", pick([part, held]), None, None),
                ("keep", pick([part, held]), pick("01a"), version, ttl),
                ("count", part, key(), pick([1, -1, 5]), ttl, r.random() < 0.3),
                ("take", held, pick(owners), pick([1.0, 15.0]), places),
                *[("take", queue, pick(owners), pick([0.5, 60.0]), 0)] * 2,
                ("leave", pick(owners), pick([held, queue])),
                ("leave", pick(SESSIONS[:2]).encode()),
                *[("put", queue, pick(VALUES))] * 3,
                ("delete", queue, [item], version),
                ("keep", queue, item, version, pick([0.5, 300.0])),
                ("hit", "rate/a", pick(KEYS), pick([1, 3]), pick([1.0, 60.0]), pick([1, 2, 5])),
                ("slide", "rate/b", pick(KEYS), pick([1, 3]), pick([1.0, 60.0]), 1),
            ]
        )

    def _run_command(self, session: str) -> None:
        """Apply a command of version 2 or 3, or report the workers of a client as absent."""
        r, pick = self._random, self._random.choice
        function, worker, run = pick("ffgh"), -r.randint(1, 3), pick(self._runs[-25:])
        running = self._query("runs", "", "running", _ALL) or [[run, *[0] * 20, []]]
        held = pick(running)
        token = held[_TOKEN] - (r.random() < 0.1)
        delay = pick([1, SECOND // 2, 3 * SECOND, 60 * SECOND])
        state, after, awaits, alarm = pick(
            [
                *[("done", delay, "", "")] * 3,
                ("failed", delay, "", ""),
                ("ready", None, "", ""),
                ("waiting", delay, "", ""),
                ("waiting", delay, "", "sleep"),
                ("waiting", pick([None, delay]), pick(["answer a", "answer b"]), "wait_for a"),
                ("waiting", pick([None, delay]), f"run {run}", f"result {run}"),
                (pick(["running", "done", "waiting"]), None, "", ""),  # not valid
            ]
        )
        result, error = pick(VALUES), pick(["", "KeyError"])
        report = [held[_NUMBER], token, state, after, r.randint(0, 3), awaits, alarm, result, error]
        moment = (self._now // SECOND + pick([-400, -3, 0, 0, 0, 2])) * SECOND
        key, digest = pick(["", "", *"abcdefgh"]), pick([b"1", b"1", b"2"])
        options = pick([0, 0, delay]), pick([0, 0, 5, -1]), pick([0, delay]), pick([0, 0, run])
        limits = {name: pick([0, 0, 1, 3]) for name in r.sample("fghs", r.randint(1, 4))}
        kept = [each[_NUMBER] for each in running if r.random() < 0.9]
        ttl = pick([1, 15, 60]) * SECOND
        position = len(held[_STEPS]) + pick([0, 0, 0, 1, -1])
        name, *arguments = pick(
            [
                *[("start", function, key, digest, pick(VALUES), *options)] * 4,
                *[("due", "s", pick(["every 1.0", "every 2.0"]), f"{moment}", b"\0", moment)] * 2,
                *[("work", worker, "w", limits, ttl, pick([0, 0, 1, 2]), kept)] * 5,
                *[("next", worker, pick([None, None, report]))] * 10,
                *[("note", held[_NUMBER], token, position, pick(["", *"xyz"]), result)] * 4,
                *[("report", *report)] * 4,
                *[("answer", run, pick(["answer a", "answer b", ""]), result)] * 2,
                ("cancel", run, result, "cancelled", delay),
                *[("repeat", run, pick([None, None, 0, 1, -1]))] * 2,
                ("quit", worker),
                ("leave", pick([*SESSIONS, "n1", "n2"]).encode(), "runs/"),
                ("above", self._now // 1000 + pick([-(10**6), 10**6])),
            ]
        )
        if r.random() < self._odd:
            at = r.randrange(len(arguments))
            arguments[at : at + 1] = pick([[], *([each] for each in ODD_ARGUMENTS)])
        known = self._count_scheduled() if name == "due" else 0
        version = {"leave": 1, "above": 2}.get(name, 3)
        answer = self._send(version, name, *arguments, session=session)
        self.reached[f"{name}: {self._outcome(name, answer, known)}"] += 1
        if name == "start" and type(answer) is int and answer > self._runs[-1]:
            self._runs.append(answer)

    def _v4_command(self, session: str) -> None:
        r, pick = self._random, self._random.choice
        function, worker, run = pick("ffgh"), -r.randint(1, 4), pick(self._runs[-25:])
        running = self._query("runs", "", "running", _ALL) or [[run, *[0] * 20, []]]
        held, value = pick(running), pick(VALUES)
        delay = pick([1, SECOND // 2, 3 * SECOND, 60 * SECOND])
        step = [held[_NUMBER], held[_TOKEN], len(held[_STEPS]), pick("xyz"), value]
        state, awaits = pick(
            [("done", ""), ("failed", ""), ("waiting", "message m 1"), ("waiting", f"run {run}")]
        )
        report = [held[_NUMBER], held[_TOKEN], state, delay, 1, awaits, "", value, ""]
        calls = [
            [pick(["", "", *"abcdefgh"]), pick([b"1", b"1", b"2"]), value, pick(["", "k", "l"])]
            for _ in range(r.randint(1, 3))
        ]
        options = pick([0, 0, delay]), pick([0, 5]), delay, pick([0, run]), r.random() < 0.3
        moment = (self._now // SECOND + pick([-400, -3, 0, 0, 0, 2])) * SECOND
        due = "s", pick(["every 1.0", "every 2.0"]), f"{moment}", b"\0", moment, moment + SECOND
        target = pick([run, held[_NUMBER]])
        name, *arguments = pick(
            [
                *[("starts", function, calls, *options)] * 3,
                *[("exchange", worker, [step] * r.randint(0, 1), [report] * r.randint(0, 1), 3)]
                * 5,
                *[("tick", *due, "UTC", pick([0, 5]), r.random() < 0.3, worker)] * 3,
                *[("send", target, "m", value, pick([b"", b"1", b"2"]))] * 2,
                ("reply", run, pick(["answer a", "answer b"]), value),
                ("stop", target, value, "cancelled", delay),
                ("interrupt", target, value, "cancelled", delay),
                ("forget", run, r.random() < 0.5),
                ("rewind", run, r.randint(0, 2), value),
                ("unschedule", "s"),
                ("enable",),
                ("advance", pick([0, SECOND]), self._now),
                ("delay", "queue/c", *self._take_item(), pick([0.5, 60.0])),
            ]
        )
        if arguments and r.random() < self._odd:
            at = r.randrange(len(arguments))
            arguments[at : at + 1] = pick([[], *([each] for each in ODD_ARGUMENTS)])
        known = self._count_scheduled() if name == "tick" else 0
        answer = self._send(4, name, *arguments, session=session)
        self.reached[f"{name}: {self._outcome(name, answer, known)}"] += 1
        if name == "starts" and not isinstance(answer, Exception):
            self._runs += [number for number in answer[0] if number > self._runs[-1]]

    def _take_item(self) -> tuple[str, int]:
        """Return the key and the token of a queue item, which is leased in half of the cases."""
        if self._random.random() < 0.5:
            return "0", 0
        self._send(1, "put", "queue/c", b"\1")
        _, token, key, *_ = self._send(1, "take", "queue/c", b"o1", 60.0, 0)
        return key, token

    def _outcome(self, name: str, answer: Any, scheduled_before: int) -> str:
        if isinstance(answer, Exception):
            return "invalid"
        if name == "starts":
            return "accepted" if answer[0] else "declined"
        if name == "exchange":
            return "declined" if answer[1] is False else "got a run" if answer[1] else "no run"
        if name in ("due", "tick"):
            is_new = self._count_scheduled() > scheduled_before
            return "early" if answer else "started" if is_new else "no run"
        if name == "next" and answer:
            return "no run" if answer is True else "got a run"
        if name == "start" and answer in self._runs:
            return "same id"
        return "accepted" if answer or answer is None else "declined"

    def _count_scheduled(self) -> int:
        """Count the ids of scheduled runs. Unlike a count of ready runs, no timer raises it."""
        return self._query("size", "runs/s")

    def _inspect(self) -> None:
        """Ask what clients ask about runs, and which commands the leader would write."""
        self._apply("leader")
        self._query("functions")
        self._query("workers", "f")
        self._query("runs", "f", "waiting", _ALL)
        for number in self._runs[-30:]:
            self._query("result", number)
            self.reached.update(_facts(self._query("run", number)))


def _facts(run: list[Any] | None) -> Iterator[str]:
    if run is None:
        yield "run: forgotten"
        return
    yield f"state: {run[_STATE]}"
    if any(name == "sleep" for name, *_ in run[_STEPS]):
        yield "run: slept"
    if any(name.startswith("run ") for name in run[_ANSWERS]):
        yield "run: got the result of another run"
