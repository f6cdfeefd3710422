"""Detects members that were listed where no node reads them, such as in Django's settings.

Without the variable MEMBERS, each host would run a development node and accept writes on its own.
An application may have another use for the name, so only a value with addresses counts.
"""

import os
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress

from raft.errors import InvalidConfigError, RaftError
from raft.ipc import isolation
from raft.ipc.discovery import find_address
from raft.ipc.protocol import socket_path
from raft.types import DEVELOPMENT_ADDRESS
from raft.util.variables import read_variable
lazy from raft.client import RaftClient

_PROBE_TIMEOUT = 1.0  # seconds that a request waits for the node to answer
_NAMES = ("MEMBERS", "RAFT_MEMBERS")
_MEMBER = re.compile(r"[^=,]+=\s*(\[[^\]]+\]|[\w.-]+):\d+\s*(,|$)")  # NAME=HOST:PORT


def _find_misplaced_members(read_setting: Callable[[str], object]) -> str:
    """Return the name of a setting that lists servers although the variable is unset, or ""."""
    if read_variable(os.environ, "MEMBERS"):
        return ""
    return next((name for name in _NAMES if _lists_servers(read_setting(name))), "")


def _lists_servers(value: object) -> bool:
    if isinstance(value, Mapping):
        value = [f"{name}={address}" for name, address in value.items()]
    if isinstance(value, list | tuple):
        value = ",".join(map(str, value))
    return isinstance(value, str) and bool(_MEMBER.match(value))


def _refusal(name: str, place: str) -> InvalidConfigError:
    return InvalidConfigError(
        f"{name} is in {place}, where no node reads it, so this host would accept writes on its"
        " own. Set HOST, MEMBERS, FOLDER and SECRET_FILE as environment variables of the node"
        f" (`raft help variables`). To use a development node, remove {name}"
    )


def check_django_settings() -> None:
    """Refuse a development node if this process has Django's settings, and they list servers."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return
    if name := _find_misplaced_members(lambda each: getattr(settings, each, None)):
        raise _refusal(name, "Django's settings")


class FlaskConfigCheck:
    """Refuses requests while Flask's config lists servers, but the node is a development node.

    No node can see that config, so the web server asks the node. A program may also pass the
    setting to `open_node` itself, so the setting alone proves nothing.
    """

    def __init__(self, config: Mapping[str, object]) -> None:
        self._config = config
        self._has_member = False  # True once the node is known to be a member of a real cluster

    def check(self) -> None:
        """Raise `InvalidConfigError` in that case. Call it before each request, on any thread."""
        name = "" if self._has_member else _find_misplaced_members(self._config.get)
        if not name or isolation.fresh_node_address():
            return
        addresses = _ask_local_node()
        if DEVELOPMENT_ADDRESS in addresses:
            raise _refusal(name, "Flask's config")
        self._has_member = bool(addresses)


def _ask_local_node() -> list[str]:
    """Return the addresses of the members that this host's node knows, or none if it is absent."""
    with suppress(RaftError, TimeoutError):
        address = find_address()
        if address and os.path.exists(socket_path(address)):
            with RaftClient(address) as client:
                client.is_ready(_PROBE_TIMEOUT)  # raises early if the node is down
                return [each.address for each in client.get_configuration().servers]
    return []
