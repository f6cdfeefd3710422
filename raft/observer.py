"""Observers, through which a node reports events to the application without blocking.

Observer filters and future callbacks are user code. They run on the node's events thread, so they
cannot delay consensus.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from raft.logs import get_logger
from raft.messages import RequestPreVoteRequest, RequestVoteRequest
from raft.runtime import (
    THREADS,
    Deadline,
    Queue,
    QueueEmpty,
    QueueFull,
    Runtime,
    reraise_if_thread_exit,
)
from raft.types import RaftState, Server, ServerAddress, ServerID

_log = get_logger(__name__)

# Observations are dropped while this many are queued, as when a blocking observer stops reading.
_MAX_QUEUED_OBSERVATIONS = 65_536
# How often to check for shutdown or deregistration while an observer's queue is full, in seconds.
_FULL_QUEUE_POLL_INTERVAL = 0.1


@dataclass(frozen=True, slots=True)
class LeaderObservation:
    """The leader known to this node has changed. Both fields are empty if no leader is known."""

    leader_address: ServerAddress
    leader_id: ServerID


@dataclass(frozen=True, slots=True)
class PeerObservation:
    """The leader started replicating to `peer`, or stopped if `removed` is True."""

    removed: bool
    peer: Server


@dataclass(frozen=True, slots=True)
class FailedHeartbeatObservation:
    """A heartbeat to a peer failed.

    `last_contact` is the time of the last contact with the peer, in seconds on the runtime's
    monotonic clock.
    """

    peer_id: ServerID
    last_contact: float


@dataclass(frozen=True, slots=True)
class ResumedHeartbeatObservation:
    """A peer responded to a heartbeat again after one or more heartbeats had failed."""

    peer_id: ServerID


@dataclass(frozen=True, slots=True)
class FailedCommandObservation:
    """The state machine raised an exception for the command at `index`.

    A deterministic state machine raises the same exception on every node. `is_answered` is True if
    a caller on this node received the exception.
    """

    index: int
    term: int
    error: BaseException
    is_answered: bool


@dataclass(frozen=True, slots=True)
class VoterReplacedObservation:
    """A voter has a different data directory than before, so it no longer counts for the quorum.

    Remove the server from the cluster and add it again.
    """

    server_id: ServerID
    expected: str
    found: str


@dataclass(frozen=True, slots=True)
class ReplicaDivergedObservation:
    """A server's state machine has diverged from the others, at or before the entry `index`.

    Only the leader reports this. See `Raft.compare_replicas`.
    """

    server_id: ServerID
    index: int


ObservationData = (
    RaftState
    | LeaderObservation
    | PeerObservation
    | RequestVoteRequest
    | RequestPreVoteRequest
    | FailedHeartbeatObservation
    | ResumedHeartbeatObservation
    | FailedCommandObservation
    | VoterReplacedObservation
    | ReplicaDivergedObservation
)


@dataclass(frozen=True, slots=True)
class Observation:
    """An event reported to an observer. `raft` is the node, and `data` describes the event."""

    raft: Any
    data: ObservationData


class Observer:
    """A subscription that puts a node's observations on the application's queue, `channel`.

    If `filter` is given, only the observations for which it returns True are delivered.

    If the queue is full and `blocking` is True, the events thread waits for room. This delays other
    observers and future callbacks, but not consensus. If `blocking` is False, the observation is
    dropped. The attributes `observed` and `dropped` count the delivered and the dropped
    observations.
    """

    def __init__(
        self,
        channel: Queue[Observation] | None,
        blocking: bool = False,
        filter: Callable[[Observation], bool] | None = None,
    ) -> None:
        self.channel = channel
        self.blocking = blocking
        self.filter = filter
        self.observed = 0
        self.dropped = 0


class Events:
    """The events thread, which runs observers and future callbacks in submission order.

    Exceptions from that user code are logged and do not stop the thread. The class takes no lock,
    so that signal handlers can use it (see `raft.util.lockfree`).
    """

    def __init__(self, runtime: Runtime) -> None:
        self._wakeup = runtime.gate()  # wakes the events thread
        self._pending: deque[Callable[[], None]] = deque()
        self._observers: dict[int, Observer] = {}  # keyed by id(observer)
        self._closed = False
        self._has_exited = False
        self._is_abandoned = False
        self._current_thread = runtime.current
        self._thread: object = None

    def register(self, observer: Observer) -> None:
        """Add an observer."""
        self._observers[id(observer)] = observer

    def deregister(self, observer: Observer) -> None:
        """Remove an observer. Do nothing if it is not registered."""
        self._observers.pop(id(observer), None)

    def emit(self, observation: Observation) -> None:
        """Queue an observation for delivery to all observers. Never blocks."""
        if not self._observers or self._closed:
            return
        if len(self._pending) >= _MAX_QUEUED_OBSERVATIONS:
            for observer in list(self._observers.values()):
                observer.dropped += 1
            return
        self._pending.append(lambda: self._deliver(observation))
        self._wakeup.open()

    def run_callback(self, callback: Callable[[], None]) -> None:
        """Run a callback on the events thread, or on the caller's once that thread is gone."""
        if self._is_abandoned:
            self._run_one(callback)
            return
        self._pending.append(callback)
        self._wakeup.open()
        if self._has_exited:
            self._run_all()

    def close(self) -> None:
        """Make the events thread exit after it has run all queued callbacks."""
        self._closed = True
        self._wakeup.open()

    def abandon(self) -> None:
        """Run later callbacks on the calling thread, because the events thread may be stuck."""
        self._is_abandoned = True

    def is_current_thread(self) -> bool:
        """Return True on the events thread, which must not wait for its own exit."""
        return self._current_thread() is self._thread

    def run(self) -> None:
        """Run queued callbacks until `close` is called. This is the events thread's main loop."""
        self._thread = self._current_thread()
        while not self._closed:
            self._run_all()
            self._wakeup.wait()
        self._run_all()
        self._has_exited = True
        # Run any callback that another thread queued just before `_has_exited` was set.
        self._run_all()

    def _run_all(self) -> None:
        while self._pending:
            try:
                callback = self._pending.popleft()
            except IndexError:
                return  # another thread took the last callback
            self._run_one(callback)

    def _run_one(self, callback: Callable[[], None]) -> None:
        try:
            callback()
        except BaseException as error:  # noqa: BLE001 - user code must not stop the thread
            reraise_if_thread_exit(error)
            _log.exception("callback or observer failed")

    def _deliver(self, observation: Observation) -> None:
        for observer in list(self._observers.values()):
            self._run_one(partial(self._notify_observer, observer, observation))

    def _notify_observer(self, observer: Observer, observation: Observation) -> None:
        if observer.filter is not None and not observer.filter(observation):
            return
        if observer.channel is not None:
            self._put(observer, observer.channel, observation)

    def _put(
        self, observer: Observer, channel: Queue[Observation], observation: Observation
    ) -> None:
        while True:
            try:
                channel.put(observation, observer.blocking, _FULL_QUEUE_POLL_INTERVAL)
            except QueueFull:
                if observer.blocking and self._is_registered(observer):
                    # Keep waiting only while the observer is registered. After that, its queue may
                    # have no reader.
                    continue
                observer.dropped += 1
            else:
                observer.observed += 1
            return

    def _is_registered(self, observer: Observer) -> bool:
        return not self._closed and id(observer) in self._observers


class LatestValue:
    """A channel that holds only the latest value of a flag.

    `put` replaces an unread value and never blocks. A consumer that misses a change and its
    reversal therefore receives the same value twice in a row.
    """

    def __init__(self, runtime: Runtime = THREADS) -> None:
        self._runtime = runtime
        self._wakeup = runtime.gate()
        self._values: deque[bool] = deque(maxlen=1)

    def put(self, value: bool) -> None:
        """Store `value`, replacing any unread value. Never blocks."""
        self._values.append(value)
        self._wakeup.open()

    def get(self, block: bool = True, timeout: float | None = None) -> bool:
        """Remove and return the value, waiting up to `timeout` seconds if there is none.

        Raise `queue.Empty` if the timeout expires, or immediately if `block` is False.
        """
        deadline = Deadline(self._runtime, timeout if block else 0.0)
        while True:
            try:
                return self._values.popleft()
            except IndexError:
                pass
            remaining = deadline.remaining()
            if remaining == 0.0:
                raise QueueEmpty
            self._wakeup.wait(remaining)

    def get_nowait(self) -> bool:
        """Remove and return the value, or raise `queue.Empty`."""
        return self.get(block=False)

    def qsize(self) -> int:
        """Return 1 if there is an unread value, and otherwise 0."""
        return len(self._values)

    def empty(self) -> bool:
        """Return True if there is no unread value."""
        return not self._values
