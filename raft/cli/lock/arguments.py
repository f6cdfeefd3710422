"""The arguments of `raft lock`.

argparse drops a second `--`, and takes options from any position. So the command is split off
first, and argparse sees only the options of `raft lock` itself.
"""

import argparse
import re
from collections.abc import Sequence
from functools import partial
from math import inf, isnan
from typing import NoReturn

from raft.cli import notes
from raft.types import check_name, escape_unprintable

_EXIT_USAGE = 2


def add_lock_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `raft lock` to its subparser."""
    notes.add_notes(parser, notes.LOCK)
    parser.add_argument("name", help="name of the lock")
    text = "maximum concurrent holders, as in a semaphore (default: 1)"
    parser.add_argument("--places", type=int, default=1, help=text)
    text = "seconds to wait for the lock before exiting with status 75 (default: no timeout)"
    parser.add_argument("--wait", type=float, help=text)
    text = "seconds until the lock expires if this host fails (default: %(default)s)"
    parser.add_argument("--ttl", type=float, default=15.0, help=text)
    text = "seconds from SIGTERM to SIGKILL (default: until 10 s after the command has exited)"
    parser.add_argument("--kill-after", type=float, default=inf, metavar="SECONDS", help=text)
    parser.add_argument("command", nargs="+", help="command to run and its arguments, after --")
    # argparse has no hook before a subparser reads its words, so the method is replaced.
    parser.parse_known_args = partial(_parse, parser)  # type: ignore[method-assign,assignment]


def _parse(
    parser: argparse.ArgumentParser, words: Sequence[str], namespace: argparse.Namespace | None
) -> tuple[argparse.Namespace, list[str]]:
    parse = partial(type(parser).parse_known_args, parser)
    own, name, command = _split(parser, list(words))
    if name is None or not command:
        return parse(words, namespace)  # prints the help, or says what is missing
    options, unknown = parse(["NAME", "COMMAND", *own], namespace)
    options.name, options.command = name, command
    try:
        check_name("the name of the lock", name, is_text=True)
    except ValueError as error:
        _refuse(parser, str(error))
    if options.wait is not None and isnan(options.wait):
        _refuse(parser, "--wait must be a number of seconds, not nan")
    if not options.kill_after >= 0:
        _refuse(parser, f"--kill-after must be 0 or more seconds, not {options.kill_after:g}")
    return options, unknown


def _split(
    parser: argparse.ArgumentParser, words: list[str]
) -> tuple[list[str], str | None, list[str]]:
    """Return the options of `raft lock`, the name of the lock, and the command."""
    own: list[str] = []
    name = None
    while words:
        word = words.pop(0)
        if word == "--":
            if name is None and words:
                name = words.pop(0)
                del words[: words[:1] == ["--"]]
            break
        if word.startswith("-") and " " not in word.partition("=")[0] and not _is_number(word):
            own.append(word)
            action = _find_option(parser, word)
            if action is not None and action.nargs is None and "=" not in word and words:
                own.append(words.pop(0))
        elif name is None:
            name = word
        else:
            words.insert(0, word)
            _check_unambiguous(parser, words)
            break
    return own, name, words


def _is_number(word: str) -> bool:
    """Return True for "-" and negative numbers, which argparse does not treat as options."""
    return re.fullmatch(r"-(\d*\.?\d+)?", word) is not None


def _find_option(parser: argparse.ArgumentParser, word: str) -> argparse.Action | None:
    """Return the option of `raft lock` that `word` names or abbreviates, if any."""
    flag = word.partition("=")[0]
    for action in parser._actions:
        for option in action.option_strings:
            if option == flag or (len(flag) > len("--") and option.startswith(flag)):
                return action
    return None


def _check_unambiguous(parser: argparse.ArgumentParser, command: list[str]) -> None:
    """Refuse a command without a leading `--` if one of its words may be meant for `raft lock`."""
    for index, word in enumerate(command):
        is_separator = word == "--" and any(each.startswith("-") for each in command[index + 1 :])
        if is_separator or _find_option(parser, word) is not None:
            _refuse(
                parser,
                f"`{word}` may be meant for `raft lock` or for {command[0]}."
                " Write: raft lock NAME [OPTIONS] -- COMMAND",
            )


def _refuse(parser: argparse.ArgumentParser, reason: str) -> NoReturn:
    parser.exit(_EXIT_USAGE, f"raft: {escape_unprintable(reason)}\n")
