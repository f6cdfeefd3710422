"""Finds the variables of `raft serve` that a node which the application has built does not follow.

The application may read them itself, so each one is compared with the node that it has built.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from raft.config import Config
from raft.errors import InvalidConfigError
from raft.node import Raft
from raft.service.config_variable import names_a_field, read_config
from raft.transport.network import NetworkTransport
from raft.transport.tcp import TCPStreamLayer
from raft.transport.tls import TLSStreamLayer
from raft.util.variables import read_variable


def find_ignored_variables(node: Raft, environment: Mapping[str, str]) -> list[str]:
    """Return the names of the variables that are set, but that the node visibly ignores."""
    core, folder = node._core, node.stats().get("folder")
    members, wanted_folder, listen = (
        read_variable(environment, name) for name in ("MEMBERS", "FOLDER", "RAFT_LISTEN")
    )
    is_ignored = {
        "MEMBERS": any(each not in members for each in core.seed_addresses.values()),
        "FOLDER": bool(folder) and not _is_inside(folder or "", wanted_folder),
        "RAFT_CONFIG": not _follows_variable(core.config, environment),
        "RAFT_RELEASE": read_variable(environment, "RAFT_RELEASE")
        not in (core.config.release, core.features.release.replayed),
        "RAFT_METRICS": core.config.metrics is None,
        "RAFT_PRIORITY": str(core.config.priority) != read_variable(environment, "RAFT_PRIORITY"),
        "RAFT_REMOVE_DEAD_AFTER": getattr(node, "_remove_dead_after", None) is None,
        "RAFT_MAX_BACKUP_AGE": not core.config.max_backup_age,
    }
    layer = core.transport._layer if isinstance(core.transport, NetworkTransport) else None
    if isinstance(layer, TCPStreamLayer):
        is_tls = isinstance(layer, TLSStreamLayer)
        # With RAFT_CLIENTS, the credentials protect that port.
        has_port = bool(read_variable(environment, "RAFT_CLIENTS"))
        is_ignored["SECRET_FILE"] = layer._secrets is None and not has_port
        is_ignored["RAFT_TLS"] = not is_tls and not has_port
        is_ignored["RAFT_LISTEN"] = layer._listener.peer != listen
    return [name for name, flag in is_ignored.items() if flag and read_variable(environment, name)]


def _follows_variable(config: Config, environment: Mapping[str, str]) -> bool:
    if not names_a_field(read_variable(environment, "RAFT_CONFIG")):
        return False
    try:
        return all(getattr(config, name) == i for name, i in read_config(environment).items())
    except InvalidConfigError:  # a released application may have its own use for RAFT_CONFIG
        return False


def _is_inside(folder: str, parent: str) -> bool:
    return Path(folder).resolve().is_relative_to(Path(os.path.expanduser(parent)).resolve())
