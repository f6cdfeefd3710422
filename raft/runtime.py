"""An abstraction over threads, synchronization, clocks and randomness.

The engine never imports `threading`, `queue`, `time`, `random` or `secrets`, but gets all of these
through a `Runtime`. `ThreadRuntime` returns plain standard library objects, so the abstraction adds
no cost per operation. `raft.testing` provides a second runtime, which runs the same code
deterministically: on one thread, in virtual time, from one seed.

Code in `raft` may block only on objects that a runtime has created, or on sockets and disks, which
have their own simulated versions.
"""

import _thread
import calendar
import os
import queue
import random
import secrets
import sys
import threading
import weakref
from collections.abc import Callable
from contextvars import Context
from datetime import datetime
from functools import partial
from types import MethodType, TracebackType
from typing import Any, Protocol

from raft.errors import ForkedProcessError, InvalidConfigError, NoThreadError
from raft.util import system

QueueEmpty = queue.Empty
"""Raised by `Queue.get` if the queue is still empty when the timeout expires."""
QueueFull = queue.Full
"""Raised by `Queue.put` if the queue is still full when the timeout expires."""
SimpleQueue = queue.SimpleQueue
"""An unbounded queue whose `put` is safe to call from a signal handler."""
RLock = threading.RLock
"""A reentrant lock. It is not simulated, so a node's threads must never block on it."""


class Lock(Protocol):
    """The subset of `threading.Lock` that the engine uses."""

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool: ...
    def release(self) -> None: ...
    def __enter__(self) -> bool: ...
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None: ...


class Condition(Lock, Protocol):
    """The subset of `threading.Condition` that the engine uses."""

    def wait(self, timeout: float | None = None) -> bool: ...
    def notify(self, n: int = 1) -> None: ...
    def notify_all(self) -> None: ...


class Event(Protocol):
    """The subset of `threading.Event` that the engine uses."""

    def set(self) -> None: ...
    def is_set(self) -> bool: ...
    def wait(self, timeout: float | None = None) -> bool: ...


class Gate(Protocol):
    """A wake-up signal that resets automatically: one thread waits, and another opens the gate.

    Unlike a lock, a gate has no owner, so even a signal handler can open it at any time.
    Application threads use gates to hand work to the node. With a lock, a signal handler could
    interrupt the holder and then wait for the node's threads, which would be blocked on that lock.
    """

    def open(self) -> None:
        """Wake one waiting thread, or let the next `wait` return immediately. Never blocks."""

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the gate is open, and close it again. Return False on timeout."""


class GateLock(Lock, Protocol):
    """A lock with a `locked` method, like `threading.Lock`."""

    def locked(self) -> bool: ...


class LockGate:
    """A `Gate` implemented with a lock, which is held while the gate is closed."""

    __slots__ = ("_lock",)

    def __init__(self, lock: GateLock) -> None:
        self._lock = lock
        lock.acquire()

    def open(self) -> None:
        if self._lock.locked():  # checking is cheaper than catching the RuntimeError
            try:
                self._lock.release()
            except RuntimeError:
                pass  # another thread opened the gate first

    def wait(self, timeout: float | None = None) -> bool:
        return self._lock.acquire(True, -1 if timeout is None else timeout)


class Queue[T](Protocol):
    """The subset of `queue.Queue` that the engine uses."""

    def put(self, item: T, block: bool = True, timeout: float | None = None) -> None: ...
    def get(self, block: bool = True, timeout: float | None = None) -> T: ...
    def qsize(self) -> int: ...


def is_unbounded_queue(value: object) -> bool:
    """Return True for a queue of the standard library whose `put` never waits."""
    # Under gevent, `Queue` inherits from `SimpleQueue`, and an unbounded one has the size None.
    is_queue = isinstance(value, SimpleQueue | queue.SimpleQueue | queue.Queue)
    return is_queue and (getattr(value, "maxsize", None) or 0) <= 0


class Task(Protocol):
    """A handle for a real or simulated thread."""

    name: str

    def join(self, timeout: float | None = None) -> None: ...
    def is_alive(self) -> bool: ...


class Runtime(Protocol):
    """The source of a node's threads, locks, clocks and randomness. All methods are thread-safe."""

    def spawn(self, name: str, target: Callable[[], None]) -> Task:
        """Run `target` on a new daemon thread called `name`, with no context variables set."""

    def current(self) -> object:
        """Return an opaque object that identifies the calling thread. Compare it with `is`."""

    def lock(self) -> Lock: ...

    def condition(self, lock: Lock | None = None) -> Condition:
        """Return a condition variable that uses `lock`, or a new lock if none is given."""

    def event(self) -> Event: ...

    def gate(self) -> Gate: ...

    def queue(self, maxsize: int = 0) -> Queue[Any]: ...

    def monotonic(self) -> float:
        """Return the monotonic time in seconds, for timers, last-contact times and leases."""

    def elapsed(self) -> float:
        """Return seconds on a monotonic clock that keeps running while the machine is suspended.

        Lease reads depend on this clock.
        """

    def wall_time_ns(self) -> int:
        """Return nanoseconds since the Unix epoch, for timestamps but not for Raft's decisions."""

    def random(self) -> float:
        """Return a random number in [0, 1), for jitter."""

    def random_bytes(self, count: int) -> bytes:
        """Return `count` unpredictable bytes, for generating ids."""


class ThreadRuntime:
    """The production `Runtime`, which uses the standard library's threads and clocks."""

    def __repr__(self) -> str:
        return "<raft.runtime.ThreadRuntime object>"  # for `help(Raft)`, so without an address

    def spawn(self, name: str, target: Callable[[], None]) -> Task:
        thread = threading.Thread(target=target, name=name, daemon=True)
        # Free-threaded Python passes the caller's context on, and with it the rounding of decimals.
        Context().run(thread.start)
        return thread

    current = staticmethod(threading.current_thread)
    lock = staticmethod(threading.Lock)
    event = staticmethod(threading.Event)
    monotonic = staticmethod(system.monotonic)
    elapsed = staticmethod(system.elapsed)
    wall_time_ns = staticmethod(system.wall_time_ns)
    # `SystemRandom` ignores `random.seed()`, which would otherwise give all nodes the same
    # timeouts.
    random = staticmethod(random.SystemRandom().random)
    random_bytes = staticmethod(secrets.token_bytes)

    def condition(self, lock: Lock | None = None) -> Condition:
        # `threading.Condition` works with any lock-like object, but its type stub accepts only the
        # standard library's lock classes.
        return threading.Condition(threading.Lock() if lock is None else lock)  # type: ignore[arg-type]

    def gate(self) -> Gate:
        return LockGate(threading.Lock())

    def queue(self, maxsize: int = 0) -> Queue[Any]:
        return queue.Queue(maxsize)


def start_thread(name: str, target: Callable[[], object]) -> None:
    """Start a daemon thread atomically, so that a signal handler cannot interrupt the start.

    `Thread.start` takes several steps, and a thread whose start was interrupted may never run.
    """
    _thread.start_new_thread(_start_named_thread, (name, target))


def _start_named_thread(name: str, target: Callable[[], object]) -> None:
    try:
        threading.Thread(target=target, name=name, daemon=True).start()
    except RuntimeError:  # the system is out of threads, so use this one
        target()


class LazyThread:
    """A daemon thread that is started on first use, without a lock.

    A signal handler can interrupt the caller of `start`, and then raise or need the thread itself.
    So every `start` creates a thread until one of them is running. The first to run calls `target`,
    and the others exit immediately.
    """

    def __init__(self, name: str, target: Callable[[], None]) -> None:
        self._name = name
        self._target = target
        self._claimed_by: dict[str, threading.Thread] = {}

    def start(self) -> None:
        """Start the thread unless it has already started. Raise `RuntimeError` if that fails."""
        if not self._claimed_by:
            start_thread(self._name, self.run)

    def run(self) -> None:
        """Call `target` on the current thread, unless another thread has already claimed it."""
        me = threading.current_thread()
        if self._claimed_by.setdefault("", me) is me:
            self._target()

    def thread(self) -> threading.Thread | None:
        """Return the thread that is running or has run `target`, or None if there is none yet."""
        return self._claimed_by.get("")


class SimulatedThreadExit(BaseException):
    """Raised in a simulated thread to unwind its stack when the simulation stops it."""


def reraise_if_thread_exit(error: BaseException) -> None:
    """Re-raise `error` if it is a request to exit the thread and not an error in user code."""
    # gevent stops a greenlet by raising `GreenletExit` in it.
    if isinstance(error, SimulatedThreadExit) or type(error).__name__ == "GreenletExit":
        raise error


def reject_green_threads() -> None:
    """Raise `InvalidConfigError` if eventlet has monkey-patched the threading module.

    Green threads share one OS thread, so a blocking call in any of them would stall the whole node.
    """
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise InvalidConfigError(
            "eventlet has monkey-patched threading in this process, but a node needs real threads:"
            " run the node in a separate process, or use a threaded server (gunicorn:"
            " --worker-class gthread --workers 1)"
        )


THREADS: Runtime = ThreadRuntime()
"""The default runtime, which uses real threads and clocks."""


def frozen_time_ns() -> int | None:
    """Return the time that a test has set with freezegun, or None outside `freeze_time`.

    This reads freezegun's fake `datetime`, because its fake `time.time` returns the real time to
    callers near the bottom of a thread's stack. With `ignore=["raft"]`, freezegun does not patch
    this module, and the result is None.
    """
    clock = datetime  # read once: another thread may end the freeze
    if clock.__module__ != "freezegun.api":
        return None
    try:
        now = clock.utcnow()
    except IndexError:  # the freeze has just ended
        return None
    nanoseconds = calendar.timegm(now.timetuple()) * 10**9 + now.microsecond * 1000
    return max(-(2**62), min(nanoseconds, 2**63 - 1))  # an entry has 64 bits for its time


def calendar_time() -> float:
    """Return `time.time()` for schedules, following freezegun on every thread."""
    frozen = frozen_time_ns()
    return (THREADS.wall_time_ns() if frozen is None else frozen) / 1e9


def wakeup_delay_factor(runtime: Runtime) -> float:
    """Return the factor by which to scale short waits for other threads to wake up.

    Real threads wake up more slowly than simulated ones, for which the factor is 1. This is not a
    method of `Runtime`, because that would break the runtimes that applications have written.
    """
    # The factor for real threads was chosen for a machine with two busy cores.
    return 2.0 if isinstance(runtime, ThreadRuntime) else 1.0


def signal_safe_queue(runtime: Runtime) -> Queue[Any]:
    """Return an unbounded queue that stays usable if a signal handler raises during `put`."""
    # Look the class up now, because gevent may have replaced it since the import.
    return queue.SimpleQueue() if runtime is THREADS else runtime.queue()


def has_one_core(runtime: Runtime) -> bool:
    """Return True if the process can use only one CPU core, so threads cannot run in parallel."""
    return isinstance(runtime, ThreadRuntime) and system.has_one_core()


def can_run_signal_handlers(runtime: Runtime) -> bool:
    """Return True on the interpreter's main thread, which signal handlers can interrupt."""
    return runtime.current() is threading.main_thread()


# A timeout above this many seconds (31 years) means no limit, because some platforms reject much
# longer waits.
_MAX_WAIT_TIMEOUT = 1e9


class Deadline:
    """A deadline on a runtime's monotonic clock.

    If `timeout` is None or more than about 31 years, the deadline never expires.
    """

    __slots__ = ("_runtime", "at")

    def __init__(self, runtime: Runtime, timeout: float | None) -> None:
        self._runtime = runtime
        try:
            if timeout is not None and timeout > _MAX_WAIT_TIMEOUT:
                timeout = None
        except TypeError as error:
            error.add_note(f"A timeout must be seconds or None, not {type(timeout).__name__}.")
            raise
        self.at = None if timeout is None else runtime.monotonic() + timeout

    def remaining(self) -> float | None:
        """Return the seconds left (0 after the deadline), or None if there is no limit."""
        return None if self.at is None else max(0.0, self.at - self._runtime.monotonic())

    def is_over(self) -> bool:
        """Return True if the deadline has passed."""
        return self.at is not None and self._runtime.monotonic() >= self.at


def was_stalled(late: float, lease: float) -> bool:
    """Return True if a timer fired so late that the process must have been stalled.

    A long hold on the GIL or a paused machine causes this. Messages that arrived during the stall
    have not been read yet, so the caller must not conclude that its peers were silent. `late` is
    the timer's delay and `lease` is the leader lease timeout, both in seconds.
    """
    return late > lease / 5


def random_timeout(runtime: Runtime, shortest: float) -> float:
    """Return a random duration from `shortest` to twice that, to avoid split votes (§5.2)."""
    return shortest * (1.0 + runtime.random())


def backoff(base: float, failures: int, cap: float) -> float:
    """Return the delay after `failures` consecutive failures: `base`, doubling up to `cap`."""
    return min(cap, base * 2.0 ** min(max(failures - 1, 0), 30))


class Throttle:
    """A rate limiter that allows one event per `period` seconds and counts the suppressed ones.

    The first event is always allowed. Use it for log messages that could repeat thousands of times.
    Not thread-safe.
    """

    def __init__(self, runtime: Runtime, period: float) -> None:
        self._runtime = runtime
        self._period = period
        self._next_allowed_at = 0.0
        self._suppressed = 0

    def allow(self) -> bool:
        """Return True if this event is allowed. Otherwise count it as suppressed."""
        now = self._runtime.monotonic()
        if self._next_allowed_at and now < self._next_allowed_at:
            self._suppressed += 1
            return False
        self._next_allowed_at = now + self._period
        return True

    def pop_suppressed_count(self) -> int:
        """Return the number of events suppressed since the last call, and reset the count."""
        suppressed, self._suppressed = self._suppressed, 0
        return suppressed


_SPAWN_WARNING_INTERVAL = 10.0  # minimum seconds between warnings that a thread could not start


def no_thread_error(name: str, cause: RuntimeError) -> NoThreadError:
    """Return a `NoThreadError`, with advice, for a thread that could not be started."""
    if threading.main_thread().is_alive():
        advice = "Check the thread and memory limits of the process or container"
    else:
        advice = "The interpreter is exiting: shut nodes down earlier, such as in a `with` block"
    return NoThreadError(f"cannot start thread {name}: {cause}. {advice}")


class ThreadGroup:
    """Starts and tracks the threads of one node, so that shutdown can join them.

    No thread dies silently: an uncaught exception is passed to `on_crash`, on the failing thread.
    """

    def __init__(self, runtime: Runtime, prefix: str) -> None:
        self._runtime = runtime
        self.prefix = prefix
        self._lock = runtime.lock()  # guards _tasks
        self._tasks: list[Task] = []
        # Rate-limits the warnings that a thread could not be started. Only the node's main thread
        # uses it.
        self.spawn_warning_throttle = Throttle(runtime, _SPAWN_WARNING_INTERVAL)
        self.on_crash: Callable[[str, BaseException], None] = lambda _name, _error: None

    def spawn(self, name: str, target: Callable[[], None]) -> Task:
        """Run `target` on a new thread called `<prefix>-<name>`.

        Raise `NoThreadError` if the system is out of threads. That fails only the caller's
        operation, and the node can keep running.
        """

        def run() -> None:
            try:
                target()
            except BaseException as error:  # noqa: BLE001 - report every crash of a thread
                self.on_crash(name, error)

        # Hold the lock while the thread starts, so that a concurrent `join_all` cannot miss it.
        with self._lock:
            try:
                task = self._runtime.spawn(f"{self.prefix}-{name}", run)
            except RuntimeError as exc:
                raise no_thread_error(name, exc) from exc
            self._tasks = [t for t in self._tasks if t.is_alive()]
            self._tasks.append(task)
        return task

    def join_all(self, deadline: Deadline) -> list[str]:
        """Join all threads except the caller's. Return the names of any alive at the deadline."""
        me = self._runtime.current()
        with self._lock:
            tasks = [task for task in self._tasks if task is not me]
        for task in tasks:
            task.join(deadline.remaining())
        return [task.name for task in tasks if task.is_alive()]


# ---- fork handling ----
# Threads do not survive a fork. An object that holds a file or a socket registers a method here to
# release it in the child. The fork hook is global state, and the first store or node installs it.
# If a fork bypasses Python's hooks, `ForkGuard` detects it when the child uses an inherited object.

# The methods to call in a forked child. Each is stored as the id of the process that registered it,
# its object and its function. Every change is one operation on the dict, so it needs no lock.
_fork_callbacks: dict[object, tuple[int, weakref.ref[Any], Callable[[Any], None]]] = {}
_hook_installed = False


def after_fork_in_child(method: Callable[[], None]) -> None:
    """Register a bound method to be called in each child forked while its object is alive."""
    assert isinstance(method, MethodType)
    _install_hook()
    key = object()
    # `WeakMethod` would run Python code in its callback, where a `KeyboardInterrupt` is discarded.
    owner = weakref.ref(method.__self__, partial(_fork_callbacks.pop, key))
    _fork_callbacks[key] = os.getpid(), owner, method.__func__


def _install_hook() -> None:
    global _hook_installed
    if not _hook_installed:
        _hook_installed = True
        system.register_at_fork(after_in_child=_run_child_hooks)


def _run_child_hooks() -> None:
    """Call and remove the fork callbacks that were inherited from a parent process."""
    for key, (pid, reference, function) in _fork_callbacks.copy().items():
        owner = reference()
        if pid != os.getpid() and owner is not None:
            _fork_callbacks.pop(key, None)
            function(owner)


class ForkGuard:
    """Detects that an object is being used in a forked child of the process that created it.

    Fork hooks are not enough, because some forks bypass them, such as those of uWSGI's master
    process. The check runs for every command, and `os.getpid` can take a microsecond. So where
    possible, the guard reads a byte of memory that the kernel clears on fork.
    """

    __slots__ = ("_description", "_pid", "_wipe_on_fork_byte")

    def __init__(self, what: str) -> None:
        _install_hook()
        self._pid = os.getpid()
        self._wipe_on_fork_byte = system.map_wipe_on_fork_byte()
        self._description = what

    def check(self) -> None:
        """Raise `ForkedProcessError` unless this is the process that created the guard."""
        memory = self._wipe_on_fork_byte
        if not (os.getpid() == self._pid if memory is None else memory[0]):
            _run_child_hooks()  # in case the fork bypassed Python's hooks
            raise ForkedProcessError(
                f"{self._description} was made in process {self._pid} and cannot be used in its"
                " forked"
                f" child {os.getpid()}: create it after the fork (gunicorn: in post_fork, without"
                " preload_app; uWSGI: with --lazy-apps)"
            )
