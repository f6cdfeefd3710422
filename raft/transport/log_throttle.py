"""Rate limiting for log messages about rejected inbound connections."""

from __future__ import annotations

from typing import NamedTuple

from raft.runtime import Runtime

MAX_LOGS_PER_HOST = 20  # maximum log messages per host in one period
_MAX_LOGS_TOTAL = 100  # maximum log messages for all hosts together in one period
_PERIOD = 60.0  # length of the rate limit period, in seconds


class _LogWindow(NamedTuple):
    """The last reason logged, the message count in this period, and the period's start time."""

    reason: str
    logged: int
    since: float


class LogThrottle:
    """Decides which disconnects are worth logging. Thread-safe.

    A host's reason is suppressed if it repeats the last one logged for that host. At most 20
    messages per host and 100 in total are allowed per minute.
    """

    def __init__(self, runtime: Runtime, max_hosts: int) -> None:
        self._runtime = runtime
        self._max_hosts = max_hosts
        self._lock = runtime.lock()  # guards _hosts and _all
        self._hosts: dict[str, _LogWindow] = {}
        self._total = _LogWindow("", 0, runtime.monotonic())

    def should_log(self, host: str, reason: str) -> bool:
        """Return True if this disconnect should be logged, and count it against the rate limits."""
        now = self._runtime.monotonic()
        with self._lock:
            total = self._reset_if_expired(self._total, now)
            last = self._reset_if_expired(self._hosts.get(host, _LogWindow("", 0, now)), now)
            allowed = (
                last.reason != reason
                and last.logged < MAX_LOGS_PER_HOST
                and total.logged < _MAX_LOGS_TOTAL
            )
            if allowed:  # a suppressed reason is not recorded, so that it can be logged later
                last = _LogWindow(reason, last.logged + 1, last.since)
                total = total._replace(logged=total.logged + 1)
            if host not in self._hosts and len(self._hosts) >= self._max_hosts:
                self._hosts.clear()
            self._hosts[host], self._total = last, total
            return allowed

    def _reset_if_expired(self, window: _LogWindow, now: float) -> _LogWindow:
        return _LogWindow(window.reason, 0, now) if now - window.since > _PERIOD else window
