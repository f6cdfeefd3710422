"""Work that one process does, of all that would: a loop, or something at due times."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from raft.errors import RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, calendar_time, let_pass
from raft.shared.client.connection import Parts
from raft.shared.client.lease import Hold
from raft.shared.client.validation import check_seconds
from raft.shared.dicts import Entry, SharedDict, VersionError
from raft.shared.locks import Lock, LockTakenError

_log = get_logger(__name__)

_PAUSE = 1.0  # seconds before a job that has failed, or whose node does not answer, begins again
_WRONG = 300.0  # seconds that a due time may be noted too early: more is a clock that was wrong


class Turn(Lock):
    """The argument of a job: its lease, which lasts until `is_over` returns True."""

    due: float | None = None
    """The due time that this run is for, in seconds since 1970; None without `every`."""
    missed: int = 0
    """The number of due times that were skipped since the last run."""
    stopping: threading.Event
    """Set when `Runner.stop` is called."""

    def __init__(self, parts: Parts, name: str, ttl: float, wait: float | None) -> None:
        super().__init__(parts, f"job {name}", 1, ttl, wait)
        self.stopping = threading.Event()

    def take(self, is_over: Callable[[], bool] = lambda: False) -> Hold:
        """Take the right to run, unless the job is stopped before."""
        return super().take(lambda: is_over() or self.stopping.is_set())

    def is_over(self) -> bool:
        """Tell whether the job must end, because it was stopped or has lost its lease."""
        return self.stopping.is_set() or not self.is_held()

    def wait(self, seconds: float) -> bool:
        """Sleep, and return True. Return False as soon as the job must end."""
        until = THREADS.monotonic() + seconds
        while not self.is_over() and (left := until - THREADS.monotonic()) > 0.0:
            self.stopping.wait(min(left, self.ttl / 10))
        return not self.is_over()


Job = Callable[[Turn], object]


class Runner:
    """This process's candidacy for a job. `Shared.run_on_one` creates one."""

    def __init__(
        self, parts: Parts, name: str, job: Job, every: float | None, retry: bool, ttl: float
    ) -> None:
        self._parts = parts
        # Due times by job: the number of the period, what has become of it, and the period.
        self._runs = SharedDict(parts, "dict/raft jobs")
        self._name = name
        self._job = job
        self._every = None if every is None else check_seconds("every", every)
        self._retry = retry
        # A run that may have to be repeated waits for the end of the one before.
        self._turn = Turn(parts, name, ttl, self._every if every is None or retry else 0.0)
        self._stopping = self._turn.stopping
        self._has_turn = False
        self._thread = THREADS.spawn(f"raft-shared-job-{name}", self._run)

    def stop(self, timeout: float | None = None) -> bool:
        """Stop the job here, so that others take over; tell whether it has ended in time."""
        self._stopping.set()
        if not self._has_turn:
            return True  # the thread waits, and begins nothing any more
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def last(self) -> str:
        """Return the outcome of the last due time: `done`, `failed`, `running` or `unknown`.

        The outcome is unknown if the process died during the run. There is none before the first
        run.
        """
        while (entry := self._runs.entry(self._name)) is not None:
            state = str(entry.value[1])
            if state != "running" or self._parts.ask("get", self._turn.part, ["0"]):
                return state
            if self._runs.entry(self._name) == entry:
                return "unknown"  # nobody is at it
        return ""

    def _run(self) -> None:
        seen = self._now()
        while not self._stopping.is_set():
            now = self._now()
            try:
                if self._every is None:
                    with self._own_turn() as turn:
                        self._do(turn)
                    self._stopping.wait(_PAUSE)
                elif now == seen:  # not for long: somebody may set the clock
                    self._stopping.wait(min(_PAUSE, self._every - calendar_time() % self._every))
                else:
                    self._begin(now, self._every)
                    seen = now
            except LockTakenError:
                seen = now  # another process does it
            except (RaftError, TimeoutError) as error:
                _log.warning("a job has no turn job=%s cause=%s", self._name, error)
                self._stopping.wait(_PAUSE)

    @contextmanager
    def _own_turn(self) -> Iterator[Turn]:
        """Take the turn. `stop` waits until the run is noted, and the turn is given back."""
        try:
            with self._turn as turn:
                self._has_turn = True  # first: `stop` sets the event, and then looks at this
                if self._stopping.is_set():
                    raise LockTakenError("the job was stopped here")
                yield turn
        finally:
            self._has_turn = False

    def _now(self) -> int:
        """Return the number of this period."""
        return 0 if self._every is None else int(calendar_time() // self._every)

    def _begin(self, due: int, every: float) -> None:
        """Run the job for a due time that nobody has begun, unless the one before still runs."""
        while True:
            last = self._runs.entry(self._name) or Entry([due - 1, "", every], 0, None)
            periods = _periods_since(last, due, every)
            is_again = periods == 0 and self._retry and last.value[1] == "running"
            if not (periods > 0 or is_again or (periods < 0 and _is_wrong(last, every))):
                return  # it was begun, and is not to be repeated
            with self._own_turn() as turn, suppress(VersionError):  # another was faster
                begun = [due, "running", every]
                version = self._runs.set(self._name, begun, if_version=last.version)
                turn.check()  # the node may have been away meanwhile
                turn.due, turn.missed = due * every, max(0, round(periods) - 1)
                self._runs.set(self._name, [due, self._do(turn), every], if_version=version)

    def _do(self, turn: Turn) -> str:
        try:
            self._job(turn)
        except BaseException as error:  # noqa: BLE001 - user code, which may call sys.exit
            let_pass(error)
            if not isinstance(error, SystemExit) or error.code:
                _log.exception("a job has failed job=%s", self._name)
                return "failed"
        return "done"


def _periods_since(last: Entry, due: int, every: float) -> float:
    """Return how many periods lie between the last run that began and period number `due`."""
    number, _, *period = last.value  # 0.0.3 stored no period
    # Divide the periods first: the ratio of equal ones is exactly 1, so rounding cannot make the
    # period that has just run look like an earlier one.
    return float(round(due - number * ((period or [every])[0] / every), 6))


def _moment(last: Entry, every: float) -> float:
    """Return the due time that was begun last, in seconds since 1970."""
    number, _, *period = last.value  # 8be7f14 noted no period
    return float(number * (period or [every])[0])


def _is_wrong(last: Entry, every: float) -> bool:
    """Tell whether a due time was noted long before it came, by the time of the log.

    That host's clock was wrong. Without this its job would not run until then.
    """
    noted_at = last.version / 1e6  # versions rise with the leader's clock
    return _moment(last, every) > noted_at + max(every, _WRONG)
