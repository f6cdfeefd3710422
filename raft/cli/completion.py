"""Shell tab completion for `raft`, using argcomplete.

Completes server ids, settings, help topics and the names of shared primitives. File names are
offered only for arguments that take a path.
"""

import argparse
from collections.abc import Callable, Collection, Iterable
from dataclasses import fields
from typing import Any

from raft.cli.help import find_pages
from raft.client import RaftClient
from raft.config import ReloadableConfig
from raft.errors import RaftError
from raft.ipc.discovery import find_address
from raft.shared import Shared
from raft.shared.client.connection import SharedConnection
from raft.shared.inspection import LOCK_PREFIXES
from raft.types import Server, ServerSuffrage

_COMPLETION_TIMEOUT = 1.0  # seconds that a completion request waits for the node

_CandidateSource = Callable[[argparse.Namespace], Iterable[str]]


def complete(parser: argparse.ArgumentParser) -> None:
    """Send completions for the current command line to the shell, then exit the process."""
    import argcomplete  # an optional dependency

    files = argcomplete.completers.FilesCompleter()
    offers: dict[tuple[str, str], _CandidateSource] = {
        ("add", "id"): lambda options: _ids(_members(options), has_vote=False),
        ("add", "address"): _member_address,
        ("replace", "old"): _voter_ids,
        ("move", "id"): _all_ids,
        ("demote", "id"): _voter_ids,
        ("remove", "id"): _all_ids,
        ("transfer", "id"): _voter_ids,
        ("config", "settings"): _setting_names,
        ("shared", "part"): lambda options: _primitive_names(options, "dict/", "counter/"),
        ("shared", "free"): lambda options: _primitive_names(options, *LOCK_PREFIXES, "queue/"),
        ("runs", "function"): _function_names,
        ("help", "topic"): lambda _: [*_subcommands(parser), *find_pages()],
    }

    def prepare(name: str, command: argparse.ArgumentParser) -> None:
        argument: Any
        for argument in command._actions:
            if argument.dest in ("file", "folder", "source"):
                argument.completer = files
            elif (name, argument.dest) in offers:
                argument.completer = _make_completer(offers[name, argument.dest])
        for each in _subcommands(command).items():
            prepare(*each)

    prepare("", parser)
    nothing: Any = (
        _no_completions  # argcomplete accepts any callable, though its annotation does not
    )
    argcomplete.autocomplete(parser, always_complete_options=False, default_completer=nothing)


def _subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    return next((each.choices for each in parser._actions if isinstance(each.choices, dict)), {})


def _no_completions(**_: object) -> list[str]:
    return []


def _make_completer(offer: _CandidateSource) -> Callable[..., list[str]]:
    """Wrap `offer` as an argcomplete completer that returns only printable words.

    This keeps escape sequences out of the terminal. If the node is unreachable, the completer
    returns an empty list.
    """

    def completer(*, parsed_args: argparse.Namespace, **_: object) -> list[str]:
        try:
            return [word for word in offer(parsed_args) if word.isprintable()]
        except RaftError, OSError:
            return []

    return completer


def _connect(options: argparse.Namespace) -> RaftClient:
    """Connect to the node, and raise if it does not respond within the completion timeout."""
    client = RaftClient((options.sockets or [find_address()])[-1])
    client._ask_if_ready(_COMPLETION_TIMEOUT)
    return client


def _members(options: argparse.Namespace) -> Collection[Server]:
    with _connect(options) as client:
        return client.get_configuration().servers


def _ids(members: Collection[Server], *, has_vote: bool) -> list[str]:
    return [each.id for each in members if (each.suffrage is ServerSuffrage.VOTER) == has_vote]


def _all_ids(options: argparse.Namespace) -> list[str]:
    return [each.id for each in _members(options)]


def _voter_ids(options: argparse.Namespace) -> list[str]:
    return _ids(_members(options), has_vote=True)


def _member_address(options: argparse.Namespace) -> list[str]:
    return [each.address for each in _members(options) if each.id == options.id]


def _setting_names(options: argparse.Namespace) -> list[str]:
    if options.action == "get":
        return []
    return [f"{each.name}=" for each in fields(ReloadableConfig)]


def _function_names(options: argparse.Namespace) -> list[str]:
    with _connect(options) as client:
        return list(
            SharedConnection(client, _COMPLETION_TIMEOUT).query_runs(
                "functions", is_consistent=False
            )
        )


def _primitive_names(options: argparse.Namespace, *kinds: str) -> list[str]:
    with _connect(options) as client:
        if "shared" not in client.stats():
            return []
        names = Shared(client, timeout=_COMPLETION_TIMEOUT).sizes()["keys"]
        return [name for name in names if name.startswith(kinds)]
