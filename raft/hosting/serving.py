"""Starts this host's node with its sockets and health checks, for `raft serve` and `raft.embed`."""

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
from raft.ipc.credentials import Credentials, read_credentials
from raft.ipc.discovery import LOCAL_SOCKET, local_address
from raft.ipc.protocol import Address
from raft.node import Raft
from raft.service.application import Application, ApplicationSource
from raft.service.environment import (
    check_service_variables,
    read_address,
)
from raft.util.files import make_directories


class Service(NamedTuple):
    """A started node. Close `endpoints` before the node."""

    node: Raft
    endpoints: ExitStack
    port: Endpoint | None  # the endpoint of RAFT_CLIENTS


class _Variables(NamedTuple):
    """Where the node serves its clients, as the environment says once the application is loaded."""

    socket: str
    clients: str  # RAFT_CLIENTS
    credentials: Credentials | None
    has_own_node: bool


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
    address = find_socket()
    service: Service | None = None

    def is_ready() -> bool:
        return service is not None and service.node.is_ready()

    if health:  # start first, so that /livez responds while the node restores a large snapshot
        probes.enter_context(serve_probes(health, is_ready))
    with suppress(OSError, InvalidConfigError):  # the application may choose another socket
        _prepare_socket(address)
    application = Application(app, Path)
    found: list[_Variables] = []

    def serve_late_probes() -> None:
        if not health and (late_health := read_address(os.environ, "RAFT_HEALTH")):
            probes.enter_context(serve_probes(late_health, is_ready))

    def on_loaded(loaded: object) -> None:
        found.append(_read_variables(loaded, find_socket, serve_late_probes))

    with open_port_early(application.name):
        if clients and not is_reloading:  # check now, as the application may start a node
            application.resolve()
            read_credentials(os.environ, clients)
        node = start_node(
            app, is_reloading=is_reloading, is_embedded=is_embedded, on_loaded=on_loaded
        )
    (variables,) = found
    with ExitStack() as on_error, ExitStack() as endpoints:
        on_error.enter_context(node)
        if application.name and not variables.has_own_node:
            allow_early_port(application.name)
        if gc.isenabled() and not is_embedded:  # an embedding process may be serving already
            # The objects of a restored state are young. The collector would scan them once for each
            # generation, and stop all threads for that, after the clients have returned.
            gc.collect()
        endpoints.enter_context(Endpoint(node, variables.socket))
        port = None
        if variables.credentials is not None:
            url = f"tcp://{variables.clients}"
            port = endpoints.enter_context(Endpoint(node, url, **variables.credentials))
        service = Service(node, endpoints.pop_all(), port)
        on_error.pop_all()
    return service


def _read_variables(
    loaded: object, find_socket: Callable[[], str], serve_late_probes: Callable[[], None]
) -> _Variables:
    """Read the variables again, because the application may have loaded them from `.env`.

    If they are invalid, stop the application's own node.
    """
    with ExitStack() as on_error:
        if isinstance(loaded, Raft):
            on_error.enter_context(loaded)
        clients = read_address(os.environ, "RAFT_CLIENTS")
        credentials = read_credentials(os.environ, clients) if clients else None
        check_service_variables(os.environ)
        serve_late_probes()
        socket = find_socket()
        _prepare_socket(socket)
        on_error.pop_all()
    return _Variables(socket, clients, credentials, has_own_node=isinstance(loaded, Raft))


def _prepare_socket(address: str) -> None:
    Address(address)  # reject an overlong socket path before creating a directory
    if address == local_address():
        make_directories(os.path.dirname(LOCAL_SOCKET))
