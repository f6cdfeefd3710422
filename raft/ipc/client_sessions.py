"""Tracks a client's sessions, so that its node can release their leases when the process exits.

A lease belongs to the session in which it was acquired, and the node releases it by the session's
name. See `raft.ipc.departures` for the node's side.
"""

import os
import threading
import weakref
from collections import deque
from typing import Protocol

RESUME_SESSIONS = "resume_sessions"
"""The request that lists a client's sessions on a new connection."""

_MAX_NAMES = 32  # the latest sessions that are remembered; all names must fit in one request


class TrackedLease(Protocol):
    """A lease that was acquired through a client."""

    def is_held(self) -> bool:
        """Return True if this process still holds the lease."""


class ClientSessions:
    """The sessions that a client has opened, and the leases held in them. Thread-safe.

    A forked child starts with none of either.
    """

    def __init__(self) -> None:
        self._names: deque[tuple[int, str]] = deque(maxlen=_MAX_NAMES)  # (pid, session name)
        self._opening_locks: dict[int, threading.Lock] = {}
        self._leases: dict[int, weakref.ref[TrackedLease]] = {}

    def opening_lock(self) -> threading.Lock:
        """Return the lock that a thread of this process holds while it opens a session."""
        return self._opening_locks.setdefault(os.getpid(), threading.Lock())

    def add_name(self, name: str) -> None:
        """Remember a session that this process has opened."""
        self._names.append((os.getpid(), name))

    def names(self) -> list[str]:
        """Return this process's sessions, including expired ones, whose leases outlive them."""
        return [name for pid, name in self._names.copy() if pid == os.getpid()]

    def track_lease(self, lease: TrackedLease) -> None:
        """Remember a lease until it is garbage collected."""
        key, leases = id(lease), self._leases
        leases[key] = weakref.ref(lease, lambda _: leases.pop(key, None))

    def has_leases(self) -> bool:
        """Return True if this process holds a lease in a session."""
        leases = (reference() for reference in self._leases.copy().values())
        return bool(self.names()) and any(lease and lease.is_held() for lease in leases)
