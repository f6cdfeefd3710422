"""When a durable function is due: every so many seconds, or as a cron text says."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from raft.errors import InvalidConfigError
from raft.shared.client.validation import check_seconds

_SHORTEST = 0.1  # seconds between two due times


class Schedule:
    """Due times, in seconds since 1970."""

    def __init__(self, every: float | None, cron: str, zone: str) -> None:
        if every is not None and cron:
            raise InvalidConfigError("every= and cron= are both given: keep one")
        self._every = 0.0 if every is None else check_seconds("every", every)
        if 0.0 < self._every < _SHORTEST:
            raise InvalidConfigError(f"every is at least {_SHORTEST} seconds, not {every}")
        self._cron = cron
        self._known = 0.0, 0.0  # what `around` has found last
        self.zone = find_zone(zone)
        self.text = f"{cron} {zone}" if cron else f"every {self._every}"
        """Tells it from the other schedules that its function has had."""
        if cron:
            self._check_cron()

    def _check_cron(self) -> None:
        try:
            from cronsim import CronSim, CronSimError  # an optional dependency
        except ImportError as error:
            raise InvalidConfigError(
                f"cron= needs a package: {error}: pip install 'raft-threads[cron]'"
            ) from None
        try:
            next(CronSim(self._cron, datetime.now(self.zone)))
        except (CronSimError, StopIteration, AttributeError) as error:
            raise InvalidConfigError(
                f"cron is {self._cron!r}: {str(error) or 'it is never due'}. Give minute, hour,"
                ' day, month and weekday, as in "30 2 * * mon-fri"'
            ) from None

    def around(self, now: float) -> tuple[float, float]:
        """Return the latest due time that has come, and the next one."""
        if self._every:
            count = now // self._every
            return count * self._every, (count + 1) * self._every
        if not self._known[0] <= now < self._known[1]:
            # In the hour that comes twice, a search from now may pass over a time in either way.
            latest = next(each for each in self._times(now, reverse=True) if each <= now)
            for following in self._times(latest, reverse=False):
                if following > now:
                    break
                latest = following
            self._known = latest, following
        return self._known

    def _times(self, begin: float, *, reverse: bool) -> Iterator[float]:
        from cronsim import CronSim

        at = datetime.fromtimestamp(int(begin), self.zone)
        return (each.timestamp() for each in CronSim(self._cron, at, reverse=reverse))


def find_zone(zone: str) -> ZoneInfo:
    """Return a time zone by its name."""
    try:
        return ZoneInfo(zone)
    except (ZoneInfoNotFoundError, ValueError, TypeError, OSError):
        raise InvalidConfigError(
            f'there is no time zone {zone!r:.100}: give one like "Europe/Berlin". If the system has'
            " no list of zones: pip install tzdata"
        ) from None
