"""Computes when a scheduled durable function should run, from an interval or a cron expression."""

import inspect
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import islice
from numbers import Number
from pathlib import PurePath
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from raft.errors import InvalidConfigError
from raft.logs import get_logger
from raft.shared.client.validation import check_seconds
from raft.shared.durable.worker.cron import FIELD_NAMES, split_cron

_log = get_logger(__name__)

_MIN_INTERVAL = 0.1  # minimum value of `every`, in seconds
# A parameter with a default of one of these types is an option, and not meant for the due time.
_OPTION_TYPES = Number, str, bytes, list, tuple, set, frozenset, dict, timedelta, PurePath


class _CronError(Exception):
    """cronsim has rejected an expression."""


class Schedule:
    """A fixed-interval or cron schedule. Times are seconds since the Unix epoch."""

    def __init__(self, every: float | timedelta | None, cron: str, zone: str | tzinfo) -> None:
        if every is not None and cron:
            raise InvalidConfigError("every= and cron= cannot be used together: pass only one")
        seconds = every.total_seconds() if isinstance(every, timedelta) else every
        self._every = 0.0 if seconds is None else check_seconds("every", seconds)
        if 0.0 < self._every < _MIN_INTERVAL:
            raise InvalidConfigError(f"every must be at least {_MIN_INTERVAL} seconds, not {every}")
        self.zone = find_zone(zone)
        self.text = f"{cron} {self.zone}" if cron else f"every {self._every}"
        """Identifies this schedule in the log, so that a changed schedule counts as a new one."""
        self._fields = _parse_cron(cron) if cron else []
        # cronsim handles daylight saving time only for five fields, so the seconds are added here.
        has_seconds = len(self._fields) == len(FIELD_NAMES)
        self._seconds = _list_seconds(self._fields[0]) if has_seconds else [0]
        self._cached_minutes = 0.0, 0.0  # cached result of `_minutes_around`
        if has_seconds:
            self._log_six_fields(cron)

    def describe(self) -> str:
        """Return the schedule as `key=value` pairs for the log, with each cron field named."""
        pairs = zip(FIELD_NAMES[-len(self._fields) :], self._fields, strict=False)
        when = " ".join(f"{name}={field}" for name, field in pairs) or f"every={self._every}"
        return f"{when} zone={self.zone}"

    def _log_six_fields(self, cron: str) -> None:
        """Log the meaning of the fields, as a warning if the last one may be meant as seconds."""
        *others, last = cron.split()
        is_ambiguous = last != "*" and not _find_fault([last, *others])
        (_log.warning if is_ambiguous else _log.info)(
            "read cron expression of six fields with the seconds first cron=%r %s",
            *(cron, self.describe()),
        )

    def previous_and_next(self, now: float) -> tuple[float, float]:
        """Return the last scheduled time at or before `now`, and the first one after `now`."""
        if self._every:
            count = now // self._every
            return count * self._every, (count + 1) * self._every
        minute, next_minute = self._minutes_around(now - self._seconds[0])
        times = [*(minute + second for second in self._seconds), next_minute + self._seconds[0]]
        return max(at for at in times if at <= now), min(at for at in times if at > now)

    def _minutes_around(self, now: float) -> tuple[float, float]:
        if not self._cached_minutes[0] <= now < self._cached_minutes[1]:
            # When daylight saving time ends, an hour repeats, and a search from `now` can skip a
            # scheduled time in either direction. So search backward, and then forward from there.
            latest = next(each for each in self._minutes(now, reverse=True) if each <= now)
            for following in self._minutes(latest, reverse=False):
                if following > now:
                    break
                latest = following
            self._cached_minutes = latest, following
        return self._cached_minutes

    def _minutes(self, begin: float, *, reverse: bool) -> Iterator[float]:
        at = local_time(int(begin), self.zone)
        return (each.timestamp() for each in _evaluate(self._fields[-5:], at, reverse=reverse))


def local_time(timestamp: float, zone: tzinfo) -> datetime:
    """Like `datetime.fromtimestamp`, which under freezegun cannot express an hour that repeats."""
    real: Any = next(each for each in datetime.__mro__ if each.__module__ == "datetime")
    moment: datetime = real.fromtimestamp(timestamp, zone)
    return moment


def _evaluate(fields: Sequence[str], at: datetime, *, reverse: bool = False) -> Iterator[datetime]:
    try:
        from cronsim import CronSim, CronSimError  # an optional dependency
    except ImportError as error:
        raise InvalidConfigError(
            f"cron= needs a package that is not installed ({error}). Run: pip install"
            " 'raft-threads[cron]'"
        ) from None

    class Times(CronSim):
        def tick(self, seconds: int = 1) -> None:
            # With one of freezegun's datetimes, cronsim would never get past an hour that repeats.
            if type(self.dt).__module__ != "datetime" and self.dt.tzinfo is not None:
                self.dt = local_time(self.dt.timestamp(), self.dt.tzinfo)
            super().tick(seconds)

    try:
        return Times(" ".join(fields), at, reverse=reverse)
    except CronSimError as error:
        raise _CronError(str(error)) from None


def _parse_cron(cron: str) -> list[str]:
    """Return the fields of a cron expression, or raise `InvalidConfigError`."""
    try:
        fields = split_cron(str(cron))
    except ValueError as error:
        fault = str(error)
    else:
        if not (fault := _find_fault(fields)):
            return fields
    raise InvalidConfigError(
        f"invalid cron expression {cron!r}: {fault}. Expected minute, hour, day, month and weekday,"
        ' as in "30 2 * * mon-fri". With six fields, the first is the second'
    )


def _find_fault(fields: Sequence[str]) -> str:
    """Return the reason why five or six cron fields are invalid, or an empty string."""
    try:
        if next(_evaluate(fields[-5:], datetime.now(UTC)), None) is None:
            return "it is never due"
    except _CronError as error:
        return str(error)
    try:
        _list_seconds(fields[0] if len(fields) == len(FIELD_NAMES) else "0")
    except _CronError:
        return "Bad second"
    return ""


def _list_seconds(field: str) -> list[int]:
    """Return the values of a seconds field, which has the same syntax as a minutes field."""
    times = _evaluate([field, *"****"], datetime.fromtimestamp(0, UTC))
    return sorted({each.minute for each in islice(times, 60)})


def find_zone(zone: str | tzinfo) -> tzinfo:
    """Return the time zone with this IANA name, or raise `InvalidConfigError`.

    `zone` may also be `datetime.UTC`, or a zone object that has such a name.
    """
    try:
        return ZoneInfo(str(zone) if isinstance(zone, tzinfo) else zone)
    except ZoneInfoNotFoundError, ValueError, TypeError, OSError:
        if str(zone) == "UTC":  # the default, which needs no database
            return UTC
        raise InvalidConfigError(
            f'there is no time zone {zone!r:.100}: use a name such as "Europe/Berlin". If the'
            " system has no time zone database, run: pip install tzdata"
        ) from None


def takes_due_time(signature: inspect.Signature) -> bool:
    """Return True if a scheduled function receives the due time as its first argument.

    A parameter such as `dry_run=False` keeps its default, unless it is called `due`.
    """
    try:
        signature.bind(None)
    except TypeError:
        return False
    first = next(iter(signature.parameters.values()))
    return first.name == "due" or not isinstance(first.default, _OPTION_TYPES)


def takes_due_keyword(signature: inspect.Signature) -> bool:
    """Return True if a scheduled function has the parameter `*, due=None`."""
    due = signature.parameters.get("due")
    return due is not None and due.kind is due.KEYWORD_ONLY and due.default is None
