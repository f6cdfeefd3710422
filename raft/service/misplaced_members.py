"""Detects members that were listed where no node reads them, such as in Django's settings.

Without the variable MEMBERS, each host would run a development node and accept writes on its own.
An application may have another use for the name, so only a value with addresses counts.
"""

import os
import re
import sys
from collections.abc import Callable, Mapping

from raft.errors import InvalidConfigError
from raft.util.variables import read_variable

_NAMES = ("MEMBERS", "RAFT_MEMBERS")
_MEMBER = re.compile(r"[^=,]+=\s*(\[[^\]]+\]|[\w.-]+):\d+\s*(,|$)")  # NAME=HOST:PORT


def find_misplaced_members(read_setting: Callable[[str], object]) -> str:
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


def misplaced_members_error(name: str, place: str) -> InvalidConfigError:
    """Return the refusal of a development node, for a result of `find_misplaced_members`."""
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
    if name := find_misplaced_members(lambda each: getattr(settings, each, None)):
        raise misplaced_members_error(name, "Django's settings")
