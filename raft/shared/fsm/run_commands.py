"""Applies the log commands of durable functions, whose records are defined in `commands.py`.

Times are integer nanoseconds on the log clock. Every constant in this module affects the outcome of
commands. The constants are therefore part of version 3 of the command set, and must never change.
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
"""Nanoseconds for which a live worker is sure to keep a run after `ClaimRun` or `RecordStep`."""
MOST_STEPS = 1000  # limit on the steps of one run, and separately on its signals
MOST_BYTES = 8 << 20  # size limit of one run, including its steps and signals
# Prefix of the namespaces that store run ids as keys. A key's version is its run's number.
IDS = "runs/"
OF_RUN = "run "  # prefix of the signal name that delivers another run's result
# Passed as the namespace of `ReleaseLeases` to mean that the owner's workers may have died.
ABSENT = IDS

_MOST_ENDED = 10_000  # finished runs retained per function, counted separately for done and failed
# Prefix of the namespaces that store each schedule's last scheduled time and the run for it.
_SCHEDULES = "schedules/"
# A stored schedule time more than this many nanoseconds in the future came from a leader with a
# wrong clock, and is ignored.
_WRONG = 300 * 10**9


def check_arguments(types: tuple[Any, ...], arguments: Sequence[Any]) -> None:
    """Raise `ValueError` unless the arguments match `types` and all integers fit in 62 bits.

    Commands call this before they change any state, so that a malformed command has no effect.
    """
    is_fit = len(types) == len(arguments) and all(map(isinstance, arguments, types))
    if not is_fit or any(isinstance(each, int) and abs(each) >> 62 for each in arguments):
        raise ValueError("the arguments are not those of this command")


class Runs:
    """Applies the commands of durable functions, each atomically. Used only on the FSM thread."""

    def __init__(self, items: Items) -> None:
        self._items = items  # provides the log clock, version and caller, and stores run ids
        self.register = Register()
        # `Lookouts.tell` consumes the next two attributes after each command, to complete long
        # polls. This one counts the events that may have made a run available to an idle worker.
        self.openings = 0
        self.ended: list[RunRecord] = []  # runs that the current command has finished

    # ---- commands from clients ----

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
        """Create a run and return its number.

        `key` is an idempotency key. If it is already in use, return the existing run's number when
        `digest` matches, and 0 when the arguments differ.
        """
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
        """Start the run for the scheduled time `moment`, unless it has already been started.

        Return the nanoseconds remaining if the leader's clock has not reached `moment`, else 0. A
        new schedule only records the time, so its first run is at the next scheduled time. No run
        is started while the schedule's previous run is still waiting for its first worker.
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
        """Deliver a named signal to a run, and wake the run if it is waiting for that signal.

        Return False if the run is unknown or has ended, already has a signal with this name, or has
        reached its limits. A signal that the run is waiting for is exempt from the limits.
        """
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
        """Mark a run as failed. Its worker finds out when it tries to record the current step."""
        run = self.register.runs.get(number)
        if run is None or run.state in ENDED:
            return False
        self._move(run, FAILED, keep, result=result, error=error)
        return True

    def retry_run(self, number: int, after: int | None) -> bool:
        """Make a run ready immediately, keeping its first `after` steps (all if None).

        Return False if the run is unknown, running, done, sleeping or waiting for a signal.
        """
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
        """Return True if a signal holds the result of another run that has since been retried."""
        other = self.register.runs.get(_run_in(name))
        return other is not None and (other.state not in ENDED or other.result != value)

    # ---- commands from workers ----

    def renew_worker(
        self,
        number: int,
        about: str,
        functions: dict[str, int],
        ttl: int,
        home: int,
        has: list[int],
    ) -> None:
        """Register a worker or renew its lease.

        `has` lists the runs that the worker is executing. Any other run assigned to the worker
        becomes ready again after `SILENCE`: the response to its claim was lost, or a backup was
        restored.

        `home` identifies the node's process if the worker is embedded in it, and changes with each
        restart. Nothing observes the exit of an embedded worker, so its successor shortens the
        leases of the workers from the node's earlier processes.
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
        """Assign the next ready run to a worker, and return the fields of the run's record.

        Return True if no run is ready, and False if the worker is not registered.
        """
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
        """Record the result of step `position`, and renew the worker's lease.

        A step that is already recorded is left unchanged. An empty `name` only renews the lease.
        Return False if `token` is stale, which means that the worker has lost the run.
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
        """Record the outcome of an attempt. Return False if the worker no longer owns the run."""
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
        if awaits and awaits in run.answers:  # the signal arrived while the run was executing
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
        """Unregister a worker, and make its runs ready for other workers."""
        if self.register.workers.pop(number, None) is not None:
            self.register.timers.drop(number)
            # Wake another worker, in case this one was woken for a run that it never claimed.
            self.openings += 1
            for each in sorted(self.register.taken.get(number, ())):
                self._move(self.register.runs[each], READY)

    def release_workers(self, owner: object, part: object) -> None:
        """Apply a `ReleaseLeases` command to the workers of a client session or a server.

        Without `part`, the client has exited and its workers are removed. If `part` is `ABSENT`,
        the workers may still be alive, so their leases are only shortened.
        """
        for worker in self.workers_of(owner) if isinstance(owner, bytes) else ():
            if not part:
                self.remove_worker(worker.number)
            elif part == ABSENT:
                self._shorten(worker)

    def _shorten(self, worker: WorkerRecord) -> None:
        self.register.put_worker(worker._replace(due=worker.heard + SILENCE))

    def workers_of(self, owner: bytes) -> list[WorkerRecord]:
        """Return the workers of one client session, or of all sessions on a server. Thread-safe."""
        workers = list(self.register.workers.values())
        return [each for each in workers if (each.session + b"/").startswith(owner + b"/")]

    # ---- timers ----

    def fire_timers(self) -> None:
        """Process expired timers: wake waiting runs, delete finished runs, remove dead workers."""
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

    # ---- helpers ----

    def _held(self, number: int, token: int) -> RunRecord | None:
        run = self.register.runs.get(number)
        return run if run is not None and (run.state, run.version) == (RUNNING, token) else None

    def _hear(self, worker: WorkerRecord) -> None:
        now = self._items.clock.now
        self.register.put_worker(worker._replace(heard=now, due=now + worker.ttl))

    def _count(self, run: RunRecord, event: str) -> None:
        self.register.lines[run.function].events[event] += 1

    def _move(self, run: RunRecord, state: str, delay: int | None = None, **fields: Any) -> None:
        """Move a run to a new state. This invalidates the token of the worker that owned it."""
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
    """Return a run's fields as a list that shares no mutable state with the stored record.

    A caller in the same process receives the list itself, and could otherwise modify replicated
    state.
    """
    return [*run[:-1], dict(run.answers)]


def _run_in(answer: str) -> int:
    """Return the number of the run whose result a signal name refers to, or 0 for other signals."""
    digits = answer.removeprefix(OF_RUN)
    return int(digits) if digits != answer and digits.isdecimal() and len(digits) < 20 else 0
