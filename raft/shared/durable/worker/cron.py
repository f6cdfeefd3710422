"""Translates cron expressions from their common dialects to the one that cronsim evaluates."""

import re

FIELD_NAMES = "second", "minute", "hour", "day", "month", "weekday"

_ALIASES = {
    "@YEARLY": "0 0 1 1 *",
    "@ANNUALLY": "0 0 1 1 *",
    "@MONTHLY": "0 0 1 * *",
    "@WEEKLY": "0 0 * * 0",
    "@DAILY": "0 0 * * *",
    "@MIDNIGHT": "0 0 * * *",
    "@HOURLY": "0 * * * *",
}
_VALUES = {
    "second": range(60),
    "minute": range(60),
    "hour": range(24),
    "day": range(1, 32),
    "month": range(1, 13),
    "weekday": range(7),
}
_VALUE_NAMES = {
    "month": (
        "JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER"
    ),
    "weekday": "SUNDAY MONDAY TUESDAY WEDNESDAY THURSDAY FRIDAY SATURDAY",
}
_RANGE = re.compile(r"([0-9]{1,2})-([0-9]{1,2})(?:/0*([1-9][0-9]?))?")
_QUARTZ_WEEKDAY_NUMBER = re.compile(r"(^|[,-])[0-9]")


def split_cron(line: str) -> list[str]:
    """Return the five or six fields of a cron expression, in the dialect of cronsim.

    Raises `ValueError` with advice if the expression is unsupported or ambiguous. The values of the
    fields are left for cronsim to check.
    """
    fields = _ALIASES.get(line.strip().upper(), line).upper().split()
    _check_dialect(fields)
    names = FIELD_NAMES[-len(fields) :]
    return [_translate_field(name, field) for name, field in zip(names, fields, strict=True)]


def _check_dialect(fields: list[str]) -> None:
    first = fields[0] if fields else ""
    if first == "@EVERY":
        raise ValueError("for an interval, write every=timedelta(minutes=5) instead of cron=")
    if first.startswith("@"):
        raise ValueError(f"the supported aliases are {', '.join(_ALIASES).lower()}")
    if first.startswith(("TZ=", "CRON_TZ=")):
        raise ValueError('pass the time zone separately, as in zone="Europe/Berlin"')
    if len(fields) > len(FIELD_NAMES):
        raise ValueError(f"it has {len(fields)} fields, so leave out any year, user or command")
    if len(fields) < len(FIELD_NAMES) - 1:
        raise ValueError(f"it has only {len(fields)} of five fields")
    if len(fields) == len(FIELD_NAMES) and "?" in fields:
        if "?" in (fields[2], fields[4]):  # where Amazon EventBridge has the day and the weekday
            raise ValueError(
                f'the last field seems to be a year, so write "{" ".join(fields[:5])}"'
            )
        if _QUARTZ_WEEKDAY_NUMBER.search(fields[-1]):
            raise ValueError(
                "weekday 1 is Sunday in Quartz, but Monday in cron, so write the weekday's name"
            )


def _translate_field(name: str, field: str) -> str:
    if field == "?" and name in ("day", "weekday"):
        return "*"
    if name in _VALUE_NAMES:
        field = re.sub("[A-Z]{3,}", lambda word: _number_of(name, word[0]), field)
    return ",".join(_unwrap_range(name, term) for term in field.split(","))


def _number_of(name: str, word: str) -> str:
    """Return the number of a month or weekday, or `word` itself if it names none."""
    for number, full_name in zip(_VALUES[name], _VALUE_NAMES[name].split(), strict=True):
        if full_name.startswith(word):
            return str(number)
    return word


def _unwrap_range(name: str, term: str) -> str:
    """Expand a range that wraps around, such as the hours 22-2, to a list of values."""
    if (match := _RANGE.fullmatch(term)) is None:
        return term
    first, last, values = int(match[1]), int(match[2]), _VALUES[name]
    highest = 7 if name == "weekday" else values[-1]  # both 0 and 7 are Sunday
    if not values[0] <= last < first <= highest:
        return term
    wrapped = [*range(first, values.stop), *range(values.start, last + 1)]
    return ",".join(map(str, wrapped[:: int(match[3] or 1)]))
