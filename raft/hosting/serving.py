"""Starts this host's node with its sockets and health checks, for `raft serve` and `raft.embed`."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple

from raft.endpoint import Endpoint
from raft.errors import InvalidConfigError
from raft.hosting.early_port import allow_early_port, open_port_early
from raft.hosting.node_start import start_node
from raft.hosting.probes import serve_probes
from raft.ipc.credentials import read_credentials
from raft.ipc.discovery import LOCAL_SOCKET, local_address
from raft.ipc.protocol import Address
from raft.node import Raft
from raft.service.application import Application, ApplicationSource
from raft.service.environment import (
    read_address,
    warn_of_unused_variables,
)
from raft.util.files import make_directories


class Service(NamedTuple):
    """A started node. Close `endpoints` before the node."""

    node: Raft
    endpoints: ExitStack
    port: Endpoint | None  # the endpoint of RAFT_CLIENTS


def start_service(
    app: ApplicationSource,
    find_socket: Callable[[], str],
    probes: ExitStack,
    *,
    is_reloading: bool = False,
    is_embedded: bool = False,
) -> Service:
    """Start the health checks, which are registered with `probes`, the node and its endpoints."""
    health, clients = (read_address(os.environ, name) for name in ("RAFT_HEALTH", "RAFT_CLIENTS"))
    address, credentials = find_socket(), None
    service: Service | None = None

    def is_ready() -> bool:
        return service is not None and service.node.is_ready()

    if health:  # start first, so that /livez responds while the node restores a large snapshot
        probes.enter_context(serve_probes(health, is_ready))
    with suppress(OSError, InvalidConfigError):  # the application may choose another socket
        _prepare_socket(address)
    application, has_own_node = Application(app, Path), False

    def read_variables(loaded: object) -> None:  # which the application may have read from `.env`
        nonlocal address, clients, credentials, has_own_node
        with ExitStack() as on_error:
            if isinstance(loaded, Raft):
                on_error.enter_context(loaded)
                has_own_node = True
            clients = read_address(os.environ, "RAFT_CLIENTS")
            credentials = read_credentials(os.environ, clients) if clients else None
            warn_of_unused_variables(os.environ)
            if not health and (late_health := read_address(os.environ, "RAFT_HEALTH")):
                probes.enter_context(serve_probes(late_health, is_ready))
            address = find_socket()
            _prepare_socket(address)
            on_error.pop_all()

    with open_port_early(application.name):
        if clients and not is_reloading:  # check now, as the application may start a node
            application.resolve()
            read_credentials(os.environ, clients)
        node = start_node(
            app, is_reloading=is_reloading, is_embedded=is_embedded, on_loaded=read_variables
        )
    with ExitStack() as on_error, ExitStack() as endpoints:
        on_error.enter_context(node)
        if application.name and not has_own_node:
            allow_early_port(application.name)
        if gc.isenabled() and not is_embedded:  # an embedding process may be serving already
            # The objects of a restored state are young. The collector would scan them once for each
            # generation, and stop all threads for that, after the clients have returned.
            gc.collect()
        endpoints.enter_context(Endpoint(node, address))
        port = None
        if credentials is not None:
            port = endpoints.enter_context(Endpoint(node, f"tcp://{clients}", **credentials))
        service = Service(node, endpoints.pop_all(), port)
        on_error.pop_all()
    return service


def _prepare_socket(address: str) -> None:
    Address(address)  # reject an overlong socket path before creating a directory
    if address == local_address():
        make_directories(os.path.dirname(LOCAL_SOCKET))
