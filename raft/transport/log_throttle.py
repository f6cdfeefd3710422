"""Rate limiting for log messages about rejected inbound connections."""

from __future__ import annotations

from typing import NamedTuple

from raft.runtime import Runtime

MOST_OF_ONE = 20  # maximum log messages per host in one period
_MOST_OF_ALL = 100  # maximum log messages for all hosts together in one period
_PERIOD = 60.0  # length of the rate limit period, in seconds


class _Told(NamedTuple):
    """The last reason logged, the message count in this period, and the period's start time."""

    reason: str
    number: int
    since: float


class Complaints:
    """Decides which disconnects are worth logging. Thread-safe.

    A host's reason is suppressed if it repeats the last one logged for that host. At most 20
    messages per host and 100 in total are allowed per minute.
    """

    def __init__(self, runtime: Runtime, most_hosts: int) -> None:
        self._runtime = runtime
        self._most_hosts = most_hosts
        self._lock = runtime.lock()  # guards _hosts and _all
        self._hosts: dict[str, _Told] = {}
        self._all = _Told("", 0, runtime.monotonic())

    def is_news(self, host: str, reason: str) -> bool:
        """Return True if this disconnect should be logged, and count it against the rate limits."""
        now = self._runtime.monotonic()
        with self._lock:
            everybody = self._renewed(self._all, now)
            last = self._renewed(self._hosts.get(host, _Told("", 0, now)), now)
            is_news = (
                last.reason != reason
                and last.number < MOST_OF_ONE
                and everybody.number < _MOST_OF_ALL
            )
            if is_news:  # a suppressed reason is not recorded, so that it can be logged later
                last = _Told(reason, last.number + 1, last.since)
                everybody = everybody._replace(number=everybody.number + 1)
            if host not in self._hosts and len(self._hosts) >= self._most_hosts:
                self._hosts.clear()
            self._hosts[host], self._all = last, everybody
            return is_news

    def _renewed(self, told: _Told, now: float) -> _Told:
        return _Told(told.reason, 0, now) if now - told.since > _PERIOD else told
