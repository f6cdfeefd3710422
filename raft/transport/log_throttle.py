"""What the log says about peers that are sent away: enough to see why, never a flood."""

from __future__ import annotations

from typing import NamedTuple

from raft.runtime import Runtime

MOST_OF_ONE = 20  # reasons about one host in a period
_MOST_OF_ALL = 100  # about all hosts together
_PERIOD = 60.0  # seconds


class _Told(NamedTuple):
    """Which reason was told last of one host, and how many since when."""

    reason: str
    number: int
    since: float


class Complaints:
    """Tells which reasons to end a connection are news. Any thread.

    Not news are the same reason again, and in one minute the 21st of a host and the 101st of all.
    """

    def __init__(self, runtime: Runtime, most_hosts: int) -> None:
        self._runtime = runtime
        self._most_hosts = most_hosts
        self._lock = runtime.lock()  # guards the two below
        self._hosts: dict[str, _Told] = {}
        self._all = _Told("", 0, runtime.monotonic())

    def is_news(self, host: str, reason: str) -> bool:
        """Tell whether a reason is to be told, and take note of it then."""
        now = self._runtime.monotonic()
        with self._lock:
            everybody = self._renewed(self._all, now)
            last = self._renewed(self._hosts.get(host, _Told("", 0, now)), now)
            is_news = (
                last.reason != reason
                and last.number < MOST_OF_ONE
                and everybody.number < _MOST_OF_ALL
            )
            if is_news:  # else the last one told stands, so that this one can be told later
                last = _Told(reason, last.number + 1, last.since)
                everybody = everybody._replace(number=everybody.number + 1)
            if host not in self._hosts and len(self._hosts) >= self._most_hosts:
                self._hosts.clear()
            self._hosts[host], self._all = last, everybody
            return is_news

    def _renewed(self, told: _Told, now: float) -> _Told:
        return _Told(told.reason, 0, now) if now - told.since > _PERIOD else told
