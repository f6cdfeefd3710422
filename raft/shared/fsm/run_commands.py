"""Applies the commands of durable functions (version 3), whose records are in `commands.py`.

Times are whole nanoseconds of the log's clock. All numbers in this file decide what a command does,
so they belong to the version, and never change.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from raft.encoding.values import dump_value, load_value
from raft.shared.fsm.keyspace import NOTHING, Item, Items
from raft.shared.fsm.run_store import (
    DONE,
    ENDED,
    FAILED,
    READY,
    RUNNING,
    WAITING,
    Register,
    RunRecord,
    WorkerRecord,
)

SILENCE = 2 * 10**9
"""After a `ClaimRun` or `RecordStep`, the run stays with a live worker for at least this long."""
MOST_STEPS = 1000  # of a run; and so many answers
MOST_BYTES = 8 << 20  # of a run
IDS = "runs/"  # the parts in which ids are keys; a key's version is the number of its run
OF_RUN = "run "  # begins the name of the answer that has the result of another run
ABSENT = IDS  # the part that `ReleaseLeases` names for workers that may have ended

_MOST_ENDED = 10_000  # of each function: so many that are done, and so many that have failed
_SCHEDULES = "schedules/"  # keys have the latest due time, and the run that is to serve it
_WRONG = 300 * 10**9  # a due time that lies further ahead was noted by a wrong clock


def check_arguments(types: tuple[Any, ...], arguments: Sequence[Any]) -> None:
    """Raise for what no client of this library sends, before anything has changed."""
    is_fit = len(types) == len(arguments) and all(map(isinstance, arguments, types))
    if not is_fit or any(isinstance(each, int) and abs(each) >> 62 for each in arguments):
        raise ValueError("the arguments are not those of this command")


class Runs:
    """Applies the commands. Each is done whole, or not at all. FSM thread only."""

    def __init__(self, items: Items) -> None:
        self._items = items  # has the clock, the version, the caller, and the ids
        self.register = Register()
        self.openings = 0  # how often an idle worker may have got something to do
        self.ended: list[RunRecord] = []  # these two are taken by whoever tells those who wait

    # ---- from outside ----

    def start_run(
        self,
        function: str,
        key: str,
        digest: bytes,
        data: bytes,
        delay: int,
        priority: int,
        remember: int,
        parent: int,
    ) -> int:
        """Return the number of a new run, or of the one with this id; 0 if that is another call."""
        items = self._items
        if (known := items.find(IDS + function, key)) is not NOTHING:
            return known.version if known.value == digest else 0
        if key:
            items.store(IDS + function, key, Item(digest, items.version))
        run = RunRecord(items.version, function, key, data, priority, remember)
        state, seconds = (WAITING, delay) if delay > 0 else (READY, None)
        self._move(run, state, seconds, listeners=(parent,) if parent else ())
        self._count(run, "started")
        return run.number

    def start_scheduled_run(
        self, function: str, schedule: str, key: str, data: bytes, moment: int
    ) -> int:
        """Start the run of a due time, once; return for how long that time is yet to come.

        The leader's clock decides. A schedule that is new begins with its next due time, and a run
        that has not begun yet serves the later ones, too.
        """
        items, part = self._items, _SCHEDULES + function
        if moment > items.clock.stamp:
            return moment - items.clock.stamp
        known = items.find(part, schedule)
        last, number = (moment, 0) if known is NOTHING else load_value(known.value)
        if known is not NOTHING and moment <= last <= items.clock.stamp + _WRONG:
            return 0
        before = self.register.runs.get(number)
        if moment != last and (before is None or before.began or before.state != READY):
            number = self.start_run(function, key, dump_value(moment), data, 0, 0, 0, 0)
        items.store(part, schedule, Item(dump_value([moment, number]), items.version))
        return 0

    def signal_run(self, number: int, name: str, value: bytes) -> bool:
        """Give a run an answer; False if it has ended, has one of this name, or has no room."""
        run = self.register.runs.get(number)
        if run is None or run.state in ENDED or name in run.answers:
            return False
        is_full = len(run.answers) >= MOST_STEPS or run.weight() + len(value) > MOST_BYTES
        if name and run.awaits == name:
            self._move(run, READY, answers={**run.answers, name: value})
        elif is_full:
            return False
        else:
            self.register.put(run._replace(answers={**run.answers, name: value}))
        return True

    def cancel_run(self, number: int, result: bytes, error: str, keep: int) -> bool:
        """End a run. Its worker hears of that when its step has ended."""
        run = self.register.runs.get(number)
        if run is None or run.state in ENDED:
            return False
        self._move(run, FAILED, keep, result=result, error=error)
        return True

    def retry_run(self, number: int, after: int | None) -> bool:
        """Have a run go on now, after so many steps, unless it executes, sleeps or is done."""
        run = self.register.runs.get(number)
        if run is None or run.state in (RUNNING, DONE) or run.awaits or run.alarm:
            return False
        answers = {name: v for name, v in run.answers.items() if not self._is_outdated(name, v)}
        self._keep_id(run, None)
        self._move(
            run, READY, tries=0, offers=0, result=b"", steps=run.steps[:after], answers=answers
        )
        return True

    def _is_outdated(self, name: str, value: bytes) -> bool:
        """Tell whether an answer is the result of a run that was repeated since."""
        other = self.register.runs.get(_run_in(name))
        return other is not None and (other.state not in ENDED or other.result != value)

    # ---- from workers ----

    def renew_worker(
        self,
        number: int,
        about: str,
        functions: dict[str, int],
        ttl: int,
        home: int,
        has: list[int],
    ) -> None:
        """Say what a worker can do, that it lives, and which runs it has.

        Others that it was given go back: the answer was lost, or a backup has been restored. In the
        process of a node a worker has a `home`, which is another one after each start. Nobody sees
        such a process end, so the next one says that the workers before it are absent.
        """
        for pair in functions.items():
            check_arguments((str, int), list(pair))
        if number >= 0:
            raise ValueError("the number of a worker is below 0")
        session = self._items.caller
        for other in self.workers_of(session.partition(b"/")[0]) if home else ():
            if other.home not in (0, home):
                self._shorten(other)
        self._hear(WorkerRecord(number, session, about, functions, max(ttl, SILENCE), home))
        for each in sorted(self.register.taken.get(number, ())):
            run = self.register.runs[each]
            if each not in has and run.heard + SILENCE <= self._items.clock.now:
                self._move(run, READY)

    def claim_run(self, number: int) -> list[Any] | bool:
        """Give a worker its next run. Return True if none is ready, False if it is unknown."""
        worker = self.register.workers.get(number)
        if worker is None:
            return False
        self._hear(worker)
        run = self.register.runs.get(self.register.first(worker.functions))
        if run is None:
            return True
        self._move(
            run,
            RUNNING,
            worker=number,
            by=worker.about,
            began=run.began or self._items.version,
            taken=self._items.version,
            heard=self._items.clock.now,
            tries=run.tries + 1,
            offers=run.offers + 1,
        )
        return copy_of(self.register.runs[run.number])

    def record_step(self, number: int, token: int, position: int, name: str, value: bytes) -> bool:
        """Record a step behind so many others; tell whether the run is still this worker's.

        Without a name it only tells that.
        """
        run = self._held(number, token)
        if run is None:
            return False
        self._hear(self.register.workers[run.worker])
        if name and position == len(run.steps):
            steps = (*run.steps, (name, self._items.version, value))
            run = run._replace(steps=steps, tries=1, offers=1, error="")
        self.register.put(run._replace(heard=self._items.clock.now))
        return True

    def report_run(
        self,
        number: int,
        token: int,
        state: str,
        delay: int | None,
        tries: int,
        awaits: str,
        alarm: str,
        result: bytes,
        error: str,
    ) -> bool:
        """Take what has become of a run; False if it is not this worker's any more."""
        has_end = delay is not None or state == READY or (state == WAITING and bool(awaits))
        if state not in (READY, WAITING, DONE, FAILED) or not has_end:
            raise ValueError("this is no report of a run")
        run = self._held(number, token)
        if run is None:
            return False
        run = run._replace(tries=tries, result=result, error=error)
        if state != WAITING:
            self._move(run, state, None if state == READY else delay)
        elif awaits or alarm:
            self._wait(run._replace(offers=0), delay, awaits, alarm)
        else:
            self._move(run, WAITING, delay)
            self._count(run, "retried")
        return True

    def _wait(self, run: RunRecord, delay: int | None, awaits: str, alarm: str) -> None:
        if awaits and awaits in run.answers:  # it has come meanwhile
            self._move(run, READY)
            return
        self._move(run, WAITING, delay, awaits=awaits, alarm=alarm)
        other = self.register.runs.get(_run_in(awaits))
        if other is not None and other.state not in ENDED:
            listeners = dict.fromkeys([*other.listeners, run.number])
            self.register.put(other._replace(listeners=tuple(listeners)))
        elif _run_in(awaits):
            self.signal_run(run.number, awaits, other.result if other else b"")

    def remove_worker(self, number: int) -> None:
        """Give the runs of a worker to others."""
        if self.register.workers.pop(number, None) is not None:
            self.register.timers.drop(number)
            self.openings += 1  # it may have been told of a run, and not have taken it
            for each in sorted(self.register.taken.get(number, ())):
                self._move(self.register.runs[each], READY)

    def release_workers(self, owner: object, part: object) -> None:
        """Follow `Items.release_leases`: a client has ended, or a client or a host may have."""
        for worker in self.workers_of(owner) if isinstance(owner, bytes) else ():
            if not part:
                self.remove_worker(worker.number)
            elif part == ABSENT:
                self._shorten(worker)

    def _shorten(self, worker: WorkerRecord) -> None:
        self.register.put_worker(worker._replace(due=worker.heard + SILENCE))

    def workers_of(self, owner: bytes) -> list[WorkerRecord]:
        """Return the workers of a session, or of all sessions of a server; any thread."""
        workers = list(self.register.workers.values())
        return [each for each in workers if (each.session + b"/").startswith(owner + b"/")]

    # ---- time ----

    def fire_timers(self) -> None:
        """Wake runs, forget ended ones, and give up workers."""
        register = self.register
        while (first := register.timers.first()) and first[0] <= self._items.clock.now:
            run = register.runs.get(first[1])
            if run is None:
                self.remove_worker(first[1])
            elif run.state in ENDED:
                register.forget(run.number)
            else:
                slept = [(run.alarm, self._items.version, b"")] if run.alarm else []
                self._move(run, READY, steps=(*run.steps, *slept))

    # ---- for all of them ----

    def _held(self, number: int, token: int) -> RunRecord | None:
        run = self.register.runs.get(number)
        return run if run is not None and (run.state, run.version) == (RUNNING, token) else None

    def _hear(self, worker: WorkerRecord) -> None:
        now = self._items.clock.now
        self.register.put_worker(worker._replace(heard=now, due=now + worker.ttl))

    def _count(self, run: RunRecord, event: str) -> None:
        self.register.lines[run.function].events[event] += 1

    def _move(self, run: RunRecord, state: str, delay: int | None = None, **fields: Any) -> None:
        """Give a run another state. Whoever had it can record nothing any more."""
        items = self._items
        due = 0 if delay is None else max(1, items.clock.now + delay)
        anew: Mapping[str, Any] = {"worker": 0, "awaits": "", "alarm": "", **fields}
        self.openings += (state == READY) + (run.state == RUNNING)
        run = run._replace(state=state, version=items.version, due=due, **anew)
        self.register.put(run)
        if state in ENDED:
            self._end(run, delay or 0)

    def _end(self, run: RunRecord, keep: int) -> None:
        self._count(run, run.state)
        self._keep_id(run, max(keep, run.remember))
        self.ended.append(run)
        for listener in run.listeners:
            self.signal_run(listener, f"{OF_RUN}{run.number}", run.result)
        ended = self.register.lines[run.function].by_state[run.state]
        if len(ended) > _MOST_ENDED and (oldest := ended.first()):
            self.register.forget(oldest[1])

    def _keep_id(self, run: RunRecord, ttl: int | None) -> None:
        if run.id:
            seconds = None if ttl is None else ttl / 1e9
            self._items.set_ttl(IDS + run.function, run.id, run.number, seconds)


def copy_of(run: RunRecord) -> list[Any]:
    """Return a run as an answer: a caller in this process must not get what the state has."""
    return [*run[:-1], dict(run.answers)]


def _run_in(answer: str) -> int:
    """Return the run whose result an answer of this name has, 0 if it is another answer."""
    digits = answer.removeprefix(OF_RUN)
    return int(digits) if digits != answer and digits.isdecimal() and len(digits) < 20 else 0
