"""Find attributes that two threads assign without a common lock.

A missing lock seldom gives a wrong result in a short test, but it always shows here. The check
covers the central classes whose writers rely on locks alone. It sees neither reads nor containers.
"""

import sys
import threading
from collections import defaultdict

from raft.consensus.replication.commitment import Commitment
from raft.consensus.storage.raft_log import RaftLog
from raft.engine.fsm.runner import FsmRunner
from raft.runtime import ThreadRuntime

CLASSES = Commitment, FsmRunner, RaftLog

_held_by_thread = defaultdict(set)


class _TrackedLock:
    def __init__(self):
        self._lock = threading.Lock()
        self._holders_locks = set()
        self.locked = self._lock.locked

    def acquire(self, blocking=True, timeout=-1):
        if not self._lock.acquire(blocking, timeout):
            return False
        self._holders_locks = _held_by_thread[threading.current_thread()]
        self._holders_locks.add(self)
        return True

    def release(self, *_):
        self._holders_locks.discard(self)
        self._lock.release()

    __enter__, __exit__ = acquire, release


def track_locks():
    """Record which thread holds each lock. Call this before the nodes start."""
    ThreadRuntime.lock = staticmethod(_TrackedLock)


def watch_assignments(report):
    """Call `report` with the name of each such attribute. Start the nodes first."""
    writers = {}

    def assign(instance, name, value):
        if sys._getframe(1).f_code.co_name != "__init__":
            thread = threading.current_thread()
            held = _held_by_thread[thread]
            threads, common = writers.setdefault((instance, name), (set(), held.copy()))
            threads.add(thread)
            common &= held
            if len(threads) > 1 and not common:
                report(f"{type(instance).__name__}.{name}")
        object.__setattr__(instance, name, value)

    for cls in CLASSES:
        cls.__setattr__ = assign
