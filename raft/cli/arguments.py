"""The argument parser of the `raft` command, and the types of its arguments.

A type returns what was typed, unchanged, or refuses it. The parser adds the argument's name.
"""

import argparse
import re
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import NoReturn

from raft.cli.output import print_error
from raft.types import check_name
from raft.util.durations import parse_duration

_EXIT_USAGE = 2
_MAX_SECONDS = 1e9  # about 30 years; a much longer timeout overflows the system's timers
_MAX_PATH_LENGTH = 4096
# `fromisoformat` alone would read 14.30 as 14:00:00.3, 14-05 as 14:00 in the zone -05, and a zone
# after a date as a time of day.
_TIME = re.compile(
    r"\d{4}-?(\d\d-?\d\d|W\d\d-?\d?)"
    r"([^\d+-]\d\d(?!-\d\d$)(:?\d\d(:?\d\d([.,]\d+)?)?)? ?(Z|[+-]\d\d(:?[0-5]\d){0,2})?)?"
)


class _Omitted(str):
    """The type of `OMITTED`."""


OMITTED = _Omitted()
"""The default of an optional name. It is empty, but can be told from an empty argument."""


class Parser(argparse.ArgumentParser):
    """An argument parser that refuses an argument in one line, and without control characters."""

    as_json = False

    def error(self, message: str) -> NoReturn:
        """Print the message, and exit with status 2."""
        if "arguments are required" in message:
            message += f". See `{self.prog} --help`"
        print_error(message, as_json=self.as_json, prefix=f"{self.prog}: error")
        self.exit(_EXIT_USAGE)


def name(text: str) -> str:
    """Accept an id, a name or an address. An empty one usually comes from an unset variable."""
    try:
        if text is not OMITTED:
            check_name("it", text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return text


def new_name(text: str) -> str:
    """Accept a name that the command will store, and that therefore must not be blank."""
    if name(text).isspace():
        raise argparse.ArgumentTypeError("it is blank")
    return text


def key(text: str) -> str:
    """Accept a key of a shared dict, or any other text that the node can store."""
    from raft.shared.client.validation import check_key  # not for `raft serve`

    try:
        check_key(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return text


def part(text: str) -> str:
    """Accept KIND/NAME, such as dict/flags."""
    kind, slash, rest = key(text).partition("/")
    if text is not OMITTED and not (rest if slash else kind):
        raise argparse.ArgumentTypeError(f"{text!r} has an empty name")
    return text


def module(text: str) -> str:
    """Accept MODULE or MODULE:NAME."""
    if name(text).startswith((".", ":")):
        raise argparse.ArgumentTypeError(
            f"expected MODULE:NAME, for example shop:Shop, not {text!r}"
        )
    return text


def file(text: str) -> str:
    """Accept a file name. `Path` would take an empty one for the working directory."""
    if not text:
        raise argparse.ArgumentTypeError("it is empty: expected a path")
    if len(text) > _MAX_PATH_LENGTH:
        raise argparse.ArgumentTypeError(f"the path is too long: {text:.50}...")
    return text


def folder(text: str) -> Path:
    """Accept the name of a directory."""
    return Path(file(text))


def whole_number(least: int, most: int) -> Callable[[str], int]:
    """Return a type that accepts the integers from `least` to `most`."""

    def parse(text: str) -> int:
        try:
            if least <= int(text) <= most:
                return int(text)
        except ValueError:
            pass
        raise argparse.ArgumentTypeError(
            f"expected a whole number from {least:,} to {most:,}, not {text!r:.100}"
        )

    return parse


log_index = whole_number(1, 2**64)


def index_or_time(text: str) -> int | datetime:
    """Accept a log index, or an ISO 8601 time. A time without a zone is local."""
    if text.isdecimal():
        return log_index(text)
    with suppress(ValueError, OverflowError):
        if _TIME.fullmatch(text):
            typed = datetime.fromisoformat(text)
            first, second = (typed.replace(fold=fold).astimezone() for fold in (0, 1))
            if first == second:
                return first
            raise argparse.ArgumentTypeError(
                f"the local clock skips or repeats {text}. Add the zone, as in"
                f" {first.isoformat()} or {second.isoformat()}"
            )
    raise argparse.ArgumentTypeError(
        f"expected an index, or a time such as 2026-03-01T14:05:00+01:00, not {text!r:.100}"
    )


def seconds(text: str) -> float:
    """Accept a timeout such as 2, 2s or 500ms. `inf` means that there is practically none."""
    try:
        if (duration := parse_duration(text)) >= 0:
            return min(duration, _MAX_SECONDS)
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"expected 0 or more seconds, not {text!r:.100}")
