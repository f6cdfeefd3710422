"""Hashes the application's state, to confirm that different results matter.

The hash is that of `digest`, or else of a snapshot. All servers hash at the same entry, and one
long call such as `json.dumps` stops their heartbeats. So a large state needs `digest`.

A node hashes at each check, and before it replays acknowledged commands. A snapshot's hash
cannot show a field that `snapshot` leaves out.
"""

import gc
import hashlib
import io
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

from raft._snapshot_file import write_view
from raft.encoding.results import IMMUTABLE_TYPES
from raft.engine.determinism.marks import VALUE_MASK, hash_unordered
from raft.engine.fsm.application_locks import is_locked
from raft.engine.fsm.faults import safe_repr
from raft.engine.fsm.timings import Timings
from raft.engine.fsm.validation import is_comparable
from raft.futures import AnyFuture
from raft.interfaces import FSM, SnapshotStore, fsm_layers, take_fsm_snapshot
from raft.logs import Logger, get_logger
from raft.persistent import PersistentFSM
from raft.runtime import reraise_if_thread_exit
from raft.status.machine_status import status_of
from raft.types import NO_INDEX, Log

_log = get_logger(__name__)

# These stand in for a hash. `BUSY` means that a later attempt may succeed.
UNAVAILABLE, PENDING, BUSY = range(3)
_OF_DIGEST, _OF_SNAPSHOT = b"\1", b"\2"  # the highest byte of a hash
MAX_STATE_BYTES = 16 << 20  # in memory, or in a snapshot
DIGEST_TIMEOUT = 2.0  # seconds that a replay waits for the future of a `digest`
# A callback may lead to the whole program, so the size of a state excludes what it refers to.
_CODE_TYPES = (type, ModuleType, FunctionType, BuiltinFunctionType, MethodType, partial)
_STATELESS_MODULES = ("raft.node", "logging", "threading")


def are_comparable(one: int, other: int) -> bool:
    """Return True if both values are hashes, and were computed in the same way."""
    return one >> 56 == other >> 56 > 0


def is_of_digest(state: int) -> bool:
    """Return True for the hash of a `digest`, by which an application defines equal states."""
    return state >> 56 == ord(_OF_DIGEST)


def without_order(state: int) -> int:
    """Return a hash that ignores the order of a snapshot's bytes, which a set may vary."""
    return state >> 24 << 24 if state >> 56 == ord(_OF_SNAPSHOT) else state


def _hash(kind: bytes, data: object) -> int:
    if not isinstance(data, bytes | bytearray | memoryview):
        raise TypeError(f"`digest` returned {type(data).__name__}, not bytes")
    exact = hashlib.blake2b(data, digest_size=7).digest()
    if kind == _OF_SNAPSHOT:
        exact = (hash_unordered(bytes(data)) & VALUE_MASK).to_bytes(4) + exact[4:]
    return int.from_bytes(kind + exact)


def when_computed(
    compute: Callable[[], object],
    on_value: Callable[[Any], None],
    on_error: Callable[[BaseException], None],
) -> None:
    """Call user code such as `digest`, which may return a future, and pass its value on.

    The value of a future is passed on by the thread that completes it. If the user's code or
    `on_value` raises, `on_error` gets the exception.
    """
    try:
        if isinstance(found := compute(), AnyFuture):
            found.add_done_callback(lambda done: when_computed(done.result, on_value, on_error))
        else:
            on_value(found)
    except BaseException as error:  # noqa: BLE001 - no user code may stop the node here
        reraise_if_thread_exit(error)
        on_error(error)


class StateHasher:
    """Hashes the state of one machine. FSM thread only."""

    def __init__(
        self,
        fsm: FSM,
        snapshots: SnapshotStore,
        *,
        keeps_state: bool = False,
        timings: Timings | None = None,
        is_taking_snapshot: Callable[[], bool] = lambda: False,
        logger: Logger = _log,
    ) -> None:
        """With `keeps_state`, no snapshot is taken for a replay, because it may dump a database."""
        self._comparable = fsm if is_comparable(fsm) else None
        self.has_digest = self._comparable is not None
        self._logger, self._logged_error = logger, ""
        *_, self._application = fsm_layers(fsm)
        self._snapshots, self.timings = snapshots, timings or Timings()
        self._keeps_state = keeps_state
        # A state machine may rely on one snapshot being released before it is asked for the next.
        self._is_taking_snapshot = is_taking_snapshot

    def hash(self, logged_index: int = NO_INDEX, stop: Log | None = None) -> AnyFuture[int]:
        """Return a future for the hash of the present state. It never fails.

        With `logged_index`, an error is logged, unless it is the same as the last one.

        The snapshot of a `PersistentFSM` is hashed only for a `stop`, which is the entry of that
        check. It may contain stored results, so it is no evidence for outvoting a server.
        """
        result: AnyFuture[int] = AnyFuture()

        def fail(error: BaseException) -> None:
            if logged_index and self.has_digest and safe_repr(error) != self._logged_error:
                self._logged_error = safe_repr(error)
                message = "failed to compute state machine digest index=%d"
                self._logger.error(message, logged_index, exc_info=error)
            result.set_result(UNAVAILABLE)

        def complete(compute: Callable[[], object], kind: bytes) -> None:
            when_computed(compute, lambda found: result.set_result(_hash(kind, found)), fail)

        if self._comparable is not None:
            with self.timings.timing("digest"):
                complete(self._comparable.digest, _OF_DIGEST)
        elif self._is_taking_snapshot():
            result.set_result(BUSY)
        else:
            complete(partial(self._snapshot_bytes, stop), _OF_SNAPSHOT)
        return result

    def hash_and_wait(self) -> int:
        """Return the hash of a state that a restart replays, which one on disk is not."""
        is_costly = self._keeps_state and not self.has_digest
        with suppress(TimeoutError):
            if not (is_costly or isinstance(self._application, PersistentFSM)):
                return self.hash().result(DIGEST_TIMEOUT)
        return UNAVAILABLE

    def hash_unless_locked(self) -> int:
        """Like `hash_and_wait`, for a start, which may happen under the machine's lock."""
        fsm = self._application
        if status_of(fsm).is_digest_slow or is_locked(fsm, ("snapshot", "digest")):
            return UNAVAILABLE
        return self.hash_and_wait()

    def _snapshot_bytes(self, stop: Log | None) -> bytes:
        fsm, sink = self._application, _LimitedSink()
        was_large = any(meta.size > MAX_STATE_BYTES for meta in self._snapshots.list()[:1])
        if was_large or (isinstance(fsm, PersistentFSM) and stop is None) or _is_large(fsm):
            raise OverflowError("the state is too large to compare")
        if isinstance(fsm, PersistentFSM) and stop is not None:
            fsm.store_position(fsm.position_after(stop))  # as before any snapshot
        view = take_fsm_snapshot(fsm)
        try:
            write_view(view, sink)
        finally:
            view.release()
        return sink.getvalue()


class MemorySink(io.BytesIO):
    """Receives a snapshot that is only examined."""

    def id(self) -> str:
        """Return a placeholder, because no store has this snapshot."""
        return "comparison"

    def close(self) -> None:
        """Keep the bytes."""

    def cancel(self) -> None:
        """Discard the bytes."""
        super().close()


class _LimitedSink(MemorySink):
    def write(self, data: Any) -> int:
        if self.tell() + len(data) > MAX_STATE_BYTES:
            raise OverflowError("the state is too large to compare")
        return super().write(data)


def _is_large(fsm: FSM) -> bool:
    """Measure the objects of a machine, its class and its module, but only up to the limit."""
    module = getattr(sys.modules.get(type(fsm).__module__), "__dict__", {})
    tables = [each for each in list(module.values()) if type(each) in (dict, list, set)]
    level, seen, size = [fsm, *vars(type(fsm)).values(), *tables], set[int](), 0
    while level and (size := size + sum(map(sys.getsizeof, level))) <= MAX_STATE_BYTES:
        kinds = {
            kind
            for kind in set(map(type, level)) - IMMUTABLE_TYPES
            if not issubclass(kind, _CODE_TYPES) and kind.__module__ not in _STATELESS_MODULES
        }
        new = {id(each): each for each in level if type(each) in kinds and id(each) not in seen}
        seen.update(new)
        level = gc.get_referents(*new.values())
        if len(level) * sys.getsizeof(0) > MAX_STATE_BYTES:
            return True
    return bool(level)
