"""Formats what the `raft` command prints: strict JSON, errors and log records."""

import json
import logging
import math
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import date
from typing import Any

from raft.types import escape_unprintable, one_line

# Matches where a spreadsheet would see the start of a formula. In many locales, spreadsheets split
# cells at semicolons or tabs. They then miss the quotes, so a line end also starts a cell.
_FORMULA_START = re.compile(r'(^|[;\t\n])(?=[ "]*[-+=@])')


def dump_json(value: Any, *, indent: int | None = None) -> str:
    """Return any value as JSON that a strict parser accepts. All `--json` output comes from here.

    Bytes become {"hex": ...}, or a hex string when used as a key. NaN and the infinities become the
    strings "NaN", "Infinity" and "-Infinity". Dates become ISO 8601 strings, and other unsupported
    types are converted with `str`.
    """
    return json.dumps(_to_jsonable(value), indent=indent, allow_nan=False)


def _to_jsonable(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else json.dumps(value)
    if value is None or isinstance(value, int):
        return value
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    if isinstance(value, Mapping):
        return dict(zip(_member_names(value), map(_to_jsonable, value.values()), strict=True))
    if isinstance(value, (list, tuple, set, frozenset)):
        return list(map(_to_jsonable, value))
    text = value.isoformat() if isinstance(value, date) else str(value)
    # A file name that is not UTF-8 contains lone surrogates, which strict parsers reject.
    return text.encode(errors="backslashreplace").decode()


def _member_names(mapping: Mapping[Any, Any]) -> Iterator[str]:
    """Yield a distinct string for each key. Next to the key "1", the key 1 becomes "1 (int)"."""
    used = set()
    for key in mapping:
        plain = key.hex() if isinstance(key, bytes) else _to_jsonable(key)
        name = plain if isinstance(plain, str) else json.dumps(plain)
        while name != key and (name in mapping or name in used):
            name += f" ({type(key).__name__})"
        used.add(name)
        yield name


def escape_formulas(text: str) -> str:
    """Return the text of a CSV cell, with an apostrophe before anything that is like a formula."""
    return _FORMULA_START.sub(r"\1'", text)


def print_error(text: str, *, as_json: bool, prefix: str = "raft") -> None:
    """Print why a command failed to standard error, so that it is never taken for a result."""
    line = dump_json({"error": text}) if as_json else one_line(f"{prefix}: {text}")
    print(line, file=sys.stderr)


@contextmanager
def unlimited_digits() -> Iterator[None]:
    """Let Python format integers of any length in the block. A counter can exceed its limit."""
    limit = sys.get_int_max_str_digits()
    sys.set_int_max_str_digits(0)
    try:
        yield
    finally:
        sys.set_int_max_str_digits(limit)


class PrintableFormatter(logging.Formatter):
    """A log formatter that escapes control characters, since records may quote untrusted input."""

    def format(self, record: logging.LogRecord) -> str:
        """Format the record so that it is safe to print to a terminal."""
        return escape_unprintable(super().format(record))


class JSONFormatter(logging.Formatter):
    """A log formatter that writes each record as one line of JSON, for log collectors."""

    def __init__(self) -> None:
        from raft.contrib.logs import run_fields  # slow imports, which only --json needs
        from raft.shared import current_run

        super().__init__()
        self._current_run, self._run_fields = current_run, run_fields

    def format(self, record: logging.LogRecord) -> str:
        """Format the record as a JSON object. Any traceback is appended to its message."""
        found = {"at": record.created, "level": record.levelname, "logger": record.name}
        fields = self._run_fields(run) if (run := self._current_run()) is not None else {}
        return dump_json({**found, **fields, "message": super().format(record)})
