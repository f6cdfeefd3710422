"""The simulated runtime: a deterministic scheduler that runs greenlets in virtual time.

A `Scheduler` owns the clock, the random number generator and all tasks of one simulation. A
`SimRuntime` is one simulated process, which can be paused or killed, and is the `Runtime` passed to
a node. The scheduler may switch to a random task at every *switch point*, that is, at every lock,
queue, condition, store and network operation. Virtual time advances to the next timer only when no
task is runnable.
"""

import hashlib
import heapq
import logging
import random
import struct
from collections import deque
from collections.abc import Callable, Iterator
from enum import Enum
from typing import Any

from greenlet import getcurrent, greenlet

from raft.runtime import Condition, Gate, Lock, LockGate, SimulatedThreadExit
from raft.testing.simulation.primitives import SimCondition, SimEvent, SimLock, SimQueue

_START_TIME = 1000.0  # initial value of the virtual clock, in seconds
_WALL_START_NS = 1_700_000_000 * 10**9  # initial wall-clock time, in nanoseconds since the epoch
_SWITCH_PROBABILITY = 0.3  # probability of rescheduling at a switch point
_STALL_PROBABILITY = 0.002  # probability of a short delay at a switch point, as on a busy machine
_MAX_STALL_SECONDS = 0.02  # seconds
# Task switches without time advancing before a run counts as stuck.
_MAX_STEPS_WITHOUT_PROGRESS = 1_000_000
_MAX_TRACE_EVENTS = 400
_TIMER_EPSILON = 1e-9  # seconds added to timeouts so that rounding cannot make them fire early

_log = logging.getLogger(__name__)


class SimulationError(Exception):
    """The simulation found a bug or cannot continue."""


class DeadlockFoundError(SimulationError):
    """No task is runnable and no timer is pending. The message lists what each task waits for."""


class TaskKilled(SimulatedThreadExit):
    """Raised in each remaining task to unwind it when the simulation ends."""


class ProcessState(Enum):
    """The state of a simulated process."""

    RUNNING = "running"
    PAUSED = "paused"
    DEAD = "dead"


class SimTask:
    """One simulated thread."""

    __slots__ = (
        "clock_deadline",
        "greenlet",
        "is_done",
        "joiners",
        "name",
        "process",
        "tag",
        "ticket",
        "waiting_for",
        "woken",
    )

    def __init__(self, name: str, process: SimRuntime, run: Any) -> None:
        self.name = name
        self.process = process
        self.greenlet = run
        self.tag = name.encode()
        self.ticket = 0  # identifies the current wait, so that stale timers can be ignored
        self.clock_deadline: float | None = None  # virtual deadline at the current clock rate
        self.waiting_for: object | None = None
        self.woken = False
        self.is_done = False
        self.joiners: list[SimTask] = []

    def __str__(self) -> str:
        return f"the end of {self.name}"

    def join(self, timeout: float | None = None) -> None:
        """Wait until the task has ended."""
        scheduler = self.process.scheduler
        scheduler.pause()
        if not self.is_done:
            me = scheduler.current_task()
            self.joiners.append(me)
            if not scheduler.park(self, timeout, by_clock=True) and me in self.joiners:
                self.joiners.remove(me)

    def is_alive(self) -> bool:
        """Return True if the task has not finished."""
        return not self.is_done


class Trace:
    """The record of a run: a hash of all scheduling decisions, and the most recent events."""

    def __init__(self) -> None:
        self._digest = hashlib.blake2b(digest_size=16)
        self.update_hash = self._digest.update
        self.notes: deque[str] = deque(maxlen=_MAX_TRACE_EVENTS)

    def note(self, now: float, text: str) -> None:
        """Record an event."""
        self.update_hash(text.encode())
        self.notes.append(f"{now:.6f} {text}")
        _log.info("%.6f %s", now, text)

    def hash(self) -> str:
        """Return the hash so far."""
        return self._digest.hexdigest()


class Timers:
    """A priority queue of task timeouts and scheduled callbacks."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Any, int]] = []  # (when, tie-break, who, ticket)
        self._count = 0

    def push(self, moment: float, target: Any, ticket: int) -> None:
        """Add a timer for a task or callback. A task's timer is ignored once its ticket changes."""
        self._count += 1
        heapq.heappush(self._heap, (moment, self._count, target, ticket))

    def next_deadline(self) -> float | None:
        """Return the time of the next timer, or None if there is none."""
        while self._heap and not self._is_live(self._heap[0]):
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def expired(self, now: float) -> Iterator[Any]:
        """Remove the expired timers, and yield their tasks and callbacks in order."""
        while self._heap and self._heap[0][0] <= now:
            timer = heapq.heappop(self._heap)
            if self._is_live(timer):
                yield timer[2]

    def clear(self) -> None:
        """Remove all timers."""
        self._heap.clear()

    def _is_live(self, timer: tuple[float, int, Any, int]) -> bool:
        who = timer[2]
        return not isinstance(who, SimTask) or who.ticket == timer[3]


class Scheduler:
    """Runs the tasks of one simulation in virtual time, in an order determined by the seed."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = _START_TIME
        self.jitter_scale = 1.0  # scales `SimRuntime.random`; near 0, randomized timeouts coincide
        self.current: SimTask | None = None
        # Called with a task's process after each step of the task, while no other task is running.
        self.on_step: Callable[[SimRuntime], None] = lambda _: None
        self.trace = Trace()
        self._hub = getcurrent()
        self._main: SimTask | None = None
        self._tasks: dict[SimTask, None] = {}  # unfinished tasks, in creation order
        self._ready: list[SimTask] = []
        self._timers = Timers()
        self._steps = 0  # task switches since virtual time last advanced
        self._end = float("inf")
        self._failure: BaseException | None = None
        self._is_over = False

    # ---- driving ----

    def run(self, target: Callable[[], None], limit: float = 3600.0) -> None:
        """Run the simulation until the main task `target` returns. Call this only once.

        Raises the error that ended the run early: a task's unhandled exception, the argument of
        `stop`, or a `SimulationError` after a deadlock or `limit` virtual seconds.
        """
        world = SimRuntime(self, "world")
        self._hub = getcurrent()
        self._main = world.spawn("scenario", target)
        self._end = self.now + limit
        try:
            while (task := self._next()) is not None:
                while task is not None:  # `_dispatch` returns a task that has yet to start
                    self.current = task
                    task = task.greenlet.switch()
        finally:
            self.current = None
            self._dispose()
        if self._failure is not None:
            raise self._failure

    def stop(self, error: BaseException) -> None:
        """End the run with `error`, unless it has already failed."""
        self._failure = self._failure or error

    def note(self, text: str) -> None:
        """Add an event to the trace. The text becomes part of the trace hash."""
        self.trace.note(self.now, text)

    # ---- tasks ----

    def add_task(self, name: str, process: SimRuntime, target: Callable[[], None]) -> SimTask:
        """Create a runnable task, without switching to it."""
        if self._is_over:
            raise TaskKilled
        task: SimTask

        def root() -> None:
            try:
                target()
            except TaskKilled:
                return
            except BaseException as error:  # noqa: BLE001 - any unhandled error fails the run
                self._finish_task(task)
                error.add_note(f"in task {name} at {self.now:.6f}")
                self.stop(error)
                return
            self._finish_task(task)

        task = SimTask(name, process, greenlet(root, self._hub))
        self._tasks[task] = None
        self._ready.append(task)
        return task

    def _finish_task(self, task: SimTask) -> None:
        task.is_done = True
        self._tasks.pop(task, None)
        for joiner in task.joiners:
            self.wake(joiner, task)

    def current_task(self) -> SimTask:
        """Return the running task, or raise `SimulationError` if called outside a task."""
        if self.current is None:
            raise SimulationError("cannot block outside a simulated task")
        return self.current

    # ---- switch points ----

    def pause(self) -> None:
        """Mark a switch point, at which the scheduler may run another task or add a short delay."""
        roll = self.rng.random()
        if roll > _SWITCH_PROBABILITY and not self._is_over:
            return
        if self._is_over:
            raise TaskKilled
        task = self.current
        if task is None:
            return
        self._steps += 1
        if self._steps > _MAX_STEPS_WITHOUT_PROGRESS:
            self.stop(SimulationError(f"time stands still while {task.name} runs"))
            self._dispatch()  # returns control to `run`, which raises the error
        if roll < _STALL_PROBABILITY:
            self.sleep(self.rng.random() * _MAX_STALL_SECONDS)
        elif self._ready:
            self._ready.append(task)
            self._dispatch()

    def sleep(self, seconds: float) -> None:
        """Suspend the running task for `seconds` of virtual time."""
        self.park("time to pass", seconds)

    def park(self, what: object, timeout: float | None = None, *, by_clock: bool = False) -> bool:
        """Suspend the running task until `wake(task, what)` is called. Return False on timeout.

        `timeout` is in virtual time, or on the clock of the task's process if `by_clock` is True.
        """
        if self._is_over:
            raise TaskKilled
        task = self.current_task()
        task.ticket += 1
        task.waiting_for = what
        task.woken = False
        task.clock_deadline = None
        if timeout is not None:
            moment = self.now + max(timeout, 0.0)
            if by_clock:
                moment = self.now + max(timeout, 0.0) / task.process.rate + _TIMER_EPSILON
                task.clock_deadline = moment
            self._timers.push(moment, task, task.ticket)
        self._dispatch()
        return task.woken

    def rescale_timeouts(self, process: SimRuntime, factor: float) -> None:
        """Multiply a process's remaining timeouts by `factor` after its clock rate has changed."""
        for task in self._tasks:
            if task.process is process and task.clock_deadline is not None:
                left = max(task.clock_deadline - self.now, 0.0)
                task.ticket += 1
                task.clock_deadline = self.now + left * factor + _TIMER_EPSILON
                self._timers.push(task.clock_deadline, task, task.ticket)

    def wake(self, task: SimTask, what: object) -> bool:
        """Make `task` runnable if it is waiting for `what`. Return False if it is not."""
        if task.waiting_for is not what:
            return False
        self._wake(task, in_time=True)
        return True

    def _wake(self, task: SimTask, *, in_time: bool) -> None:
        task.waiting_for = None
        task.clock_deadline = None
        task.woken = in_time
        task.ticket += 1
        self._ready.append(task)

    def make_ready(self, tasks: list[SimTask]) -> None:
        """Return the tasks of a resumed process to the ready list."""
        self._ready.extend(tasks)

    def redirect_wait(self, task: SimTask, what: object) -> None:
        """Make a suspended task wait for `what` instead, and cancel its timeout."""
        task.ticket += 1
        task.waiting_for = what
        task.clock_deadline = None

    def call_later(self, delay: float, action: Callable[[], None]) -> None:
        """Call `action` after `delay` seconds. It runs outside any task, so it must not block."""
        self._timers.push(self.now + max(delay, 0.0), action, 0)

    def pick(self, count: int) -> int:
        """Return a random integer in `range(count)`."""
        return int(self.rng.random() * count) if count > 1 else 0

    # ---- scheduling ----

    def _dispatch(self) -> None:
        """Switch to the next task. Returns when the calling task is scheduled again."""
        me = self.current
        task = self._next()
        self.current = task
        # A greenlet inherits the recursion depth of the one that starts it, so only the hub does.
        if task is None or not task.greenlet:
            self._hub.switch(task)
        elif task is not me:
            task.greenlet.switch()

    def _next(self) -> SimTask | None:
        """Choose a random runnable task, or return None if the run is over."""
        ready = self._ready
        if self.current is not None:
            self.on_step(self.current.process)
        while self._failure is None and self._main is not None and not self._main.is_done:
            if not ready:
                self._advance()
                continue
            position = self.pick(len(ready))
            task, ready[position] = ready[position], ready[-1]
            ready.pop()
            if task.process.state is ProcessState.RUNNING:
                self.trace.update_hash(task.tag)
                return task
            if task.process.state is ProcessState.PAUSED:
                task.process.paused_tasks.append(task)
        return None

    def _advance(self) -> None:
        """Advance virtual time to the next timer, and fire it. Called when no task is runnable."""
        self.current = None
        self._steps = 0
        moment = self._timers.next_deadline()
        if moment is None:
            self.stop(DeadlockFoundError("deadlock, no task can run:\n" + self.describe_tasks()))
            return
        if moment > self._end:
            self.stop(SimulationError("virtual time limit exceeded:\n" + self.describe_tasks()))
            return
        self.now = max(self.now, moment)
        self.trace.update_hash(struct.pack(">d", self.now))
        for who in self._timers.expired(self.now):
            if isinstance(who, SimTask):
                self._wake(who, in_time=False)
            else:
                who()

    def describe_tasks(self) -> str:
        """Return one line per live task, with its name and what it is waiting for."""
        return "\n".join(
            f"  {task.name} waits for {task.waiting_for or 'its turn'}"
            for task in self._tasks
            if task.process.state is not ProcessState.DEAD
        )

    def _dispose(self) -> None:
        """Unwind all remaining tasks by raising `TaskKilled` in them."""
        self._is_over = True
        previous = logging.root.manager.disable
        logging.disable()
        try:
            for task in list(self._tasks):
                try:
                    task.greenlet.throw(TaskKilled)
                except TaskKilled:
                    pass  # the task had not started yet
        finally:
            logging.disable(previous)
        self._tasks.clear()
        self._ready.clear()
        self._timers.clear()


class SimRuntime:
    """A simulated process, which implements `Runtime` for the code that runs in it.

    Each process has its own clocks. The monotonic clock runs at `rate` times the speed of virtual
    time and starts `uptime` seconds ahead. The wall clock is off by `wall_offset` seconds.
    """

    def __init__(
        self, scheduler: Scheduler, name: str, rate: float = 1.0, uptime: float = 0.0
    ) -> None:
        self.scheduler = scheduler
        self.name = name
        self.rate = rate
        self.wall_offset = 0.0
        self._uptime = self._first_uptime = uptime
        self.state = ProcessState.RUNNING
        self.paused_tasks: list[
            SimTask
        ] = []  # runnable tasks held back while the process is paused
        self.is_stalled = False
        self._is_stopped = False  # by `pause`, which may overlap a stall
        self.random_bytes = scheduler.rng.randbytes

    # ---- Runtime interface ----

    def spawn(self, name: str, target: Callable[[], None]) -> SimTask:
        """Start a task of this process."""
        task = self.scheduler.add_task(name, self, target)
        self.scheduler.pause()
        return task

    def current(self) -> object:
        """Return the running task, or the scheduler between tasks."""
        return self.scheduler.current or self.scheduler

    def lock(self) -> Lock:
        """Return a lock."""
        return SimLock(self.scheduler)

    def condition(self, lock: Lock | None = None) -> Condition:
        """Return a condition variable that uses `lock`, or a new lock if none is given."""
        if lock is None:
            lock = SimLock(self.scheduler)
        if not isinstance(lock, SimLock):
            raise TypeError(f"a simulated condition needs a simulated lock, not {lock!r}")
        return SimCondition(self.scheduler, lock)

    def event(self) -> SimEvent:
        """Return an event."""
        return SimEvent(self.scheduler)

    def gate(self) -> Gate:
        return LockGate(SimLock(self.scheduler))

    def queue(self, maxsize: int = 0) -> SimQueue:
        """Return a queue."""
        return SimQueue(self.scheduler, maxsize)

    def monotonic(self) -> float:
        """Return this process's monotonic time, which by default equals virtual time."""
        return self._uptime + _START_TIME + (self.scheduler.now - _START_TIME) * self.rate

    elapsed = monotonic  # the same clock, because `monotonic` keeps running during a pause

    def set_rate(self, rate: float) -> None:
        """Change the rate of the monotonic clock without making it jump."""
        self.scheduler.rescale_timeouts(self, self.rate / rate)
        self._uptime = self.monotonic() - _START_TIME - (self.scheduler.now - _START_TIME) * rate
        self.rate = rate

    def wall_time_ns(self) -> int:
        """Return this process's wall-clock time, in nanoseconds since the epoch."""
        ran = self.monotonic() - _START_TIME - self._first_uptime  # both clocks drift together
        return _WALL_START_NS + round((ran + self.wall_offset) * 1e9)

    def random(self) -> float:
        """Return a random number in [0, 1), scaled by `Scheduler.jitter_scale`."""
        return self.scheduler.rng.random() * self.scheduler.jitter_scale

    # ---- fault injection ----

    def pause(self) -> None:
        """Stop scheduling this process's tasks until `resume` is called."""
        self._is_stopped = True
        if self.state is ProcessState.RUNNING:
            self.state = ProcessState.PAUSED

    def resume(self) -> None:
        """Resume a paused process. Timeouts that expired during the pause take effect now."""
        self._is_stopped = False
        self._continue()

    def stall(self, seconds: float) -> None:
        """Stop the whole process from one of its tasks, like a long call that holds the GIL."""

        def end() -> None:
            self.is_stalled = False
            self._continue()

        if self.state is ProcessState.RUNNING:
            self.state, self.is_stalled = ProcessState.PAUSED, True
            self.scheduler.call_later(seconds, end)
        self.scheduler.sleep(seconds)

    def _continue(self) -> None:
        if self.state is ProcessState.PAUSED and not (self._is_stopped or self.is_stalled):
            self.state = ProcessState.RUNNING
            self.scheduler.make_ready(self.paused_tasks)
            self.paused_tasks = []

    def kill(self) -> None:
        """Kill the process. Its tasks are never scheduled again."""
        self.state = ProcessState.DEAD
        self.paused_tasks = []
