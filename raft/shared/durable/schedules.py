"""Computes when a scheduled durable function should run, from an interval or a cron expression."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from raft.errors import InvalidConfigError
from raft.shared.client.validation import check_seconds

_MIN_INTERVAL = 0.1  # minimum value of `every`, in seconds


class Schedule:
    """A fixed-interval or cron schedule. Times are seconds since the Unix epoch."""

    def __init__(self, every: float | None, cron: str, zone: str) -> None:
        if every is not None and cron:
            raise InvalidConfigError("every= and cron= cannot be used together: pass only one")
        self._every = 0.0 if every is None else check_seconds("every", every)
        if 0.0 < self._every < _MIN_INTERVAL:
            raise InvalidConfigError(f"every must be at least {_MIN_INTERVAL} seconds, not {every}")
        self._cron = cron
        self._cached_times = 0.0, 0.0  # cached result of `previous_and_next`
        self.zone = find_zone(zone)
        self.text = f"{cron} {zone}" if cron else f"every {self._every}"
        """Identifies this schedule in the log, so that a changed schedule counts as a new one."""
        if cron:
            self._check_cron()

    def _check_cron(self) -> None:
        try:
            from cronsim import CronSim, CronSimError  # an optional dependency
        except ImportError as error:
            raise InvalidConfigError(
                f"cron= needs a package that is not installed ({error}). Run: pip install"
                " 'raft-threads[cron]'"
            ) from None
        try:
            next(CronSim(self._cron, datetime.now(self.zone)))
        except (CronSimError, StopIteration, AttributeError) as error:
            raise InvalidConfigError(
                f"invalid cron expression {self._cron!r}: {str(error) or 'it is never due'}."
                ' Expected minute, hour, day, month and weekday, as in "30 2 * * mon-fri"'
            ) from None

    def previous_and_next(self, now: float) -> tuple[float, float]:
        """Return the last scheduled time at or before `now`, and the first one after `now`."""
        if self._every:
            count = now // self._every
            return count * self._every, (count + 1) * self._every
        if not self._cached_times[0] <= now < self._cached_times[1]:
            # When daylight saving time ends, an hour repeats, and a search from `now` can skip a
            # scheduled time in either direction. So search backward, and then forward from there.
            latest = next(each for each in self._cron_times(now, reverse=True) if each <= now)
            for following in self._cron_times(latest, reverse=False):
                if following > now:
                    break
                latest = following
            self._cached_times = latest, following
        return self._cached_times

    def _cron_times(self, begin: float, *, reverse: bool) -> Iterator[float]:
        from cronsim import CronSim

        at = datetime.fromtimestamp(int(begin), self.zone)
        return (each.timestamp() for each in CronSim(self._cron, at, reverse=reverse))


def find_zone(zone: str) -> ZoneInfo:
    """Return the time zone with this IANA name, or raise `InvalidConfigError`."""
    try:
        return ZoneInfo(zone)
    except (ZoneInfoNotFoundError, ValueError, TypeError, OSError):
        raise InvalidConfigError(
            f'there is no time zone {zone!r:.100}: use a name such as "Europe/Berlin". If the'
            " system has no time zone database, run: pip install tzdata"
        ) from None
