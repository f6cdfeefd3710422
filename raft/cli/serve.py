"""The long-running subcommands `raft serve` (a node) and `raft web` (the dashboard)."""

from __future__ import annotations

import argparse
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any

from raft.cli import systemd
from raft.cli.admin import CommandResult, UsageError
from raft.cli.output import JSONFormatter, PrintableFormatter, dump_json
from raft.cli.reload import is_abandoned, is_supervised, supervise
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import InvalidConfigError, RaftError
from raft.hosting.application import start_node
from raft.hosting.probes import serve_probes
from raft.ipc.credentials import read_credentials
from raft.ipc.discovery import LOCAL_SOCKET, local_address
from raft.ipc.protocol import Address
from raft.node import Raft
from raft.service.application import Application, application_name
from raft.service.environment import (
    read_address,
    warn_of_unused_variables,
)
from raft.transport.listening import listen_on_each, split_address
from raft.types import RaftState
from raft.util import system
from raft.util.files import make_directories
from raft.util.variables import read_variable

_log = logging.getLogger("raft.serve")

_POLL_INTERVAL = 0.5  # seconds between checks for a node that has shut itself down
_GIL_SWITCH_INTERVAL = (
    0.0005  # GIL switch interval in seconds: how long a busy thread can delay others
)
_MAX_IDLE_CONNECTIONS = 256  # limit on dashboard connections with no request in progress
_MAX_CONNECTIONS = 512  # dashboard connection limit; `select` only handles descriptors below 1,024


class _EvictingSocketMap(dict[int, Any]):
    """A socket map for waitress that closes the oldest idle connection when too many are idle.

    At its connection limit, waitress stops accepting. Without eviction, unauthenticated clients
    that send nothing, or send very slowly, could lock load balancers out of `/readyz`.
    """

    def __setitem__(self, descriptor: int, new: Any) -> None:
        connections = [each for each in self.values() if hasattr(each, "requests")]
        idle = [each for each in connections if not (each.requests or each.will_close)]
        if len(idle) >= _MAX_IDLE_CONNECTIONS:
            idle[0].will_close = True
        super().__setitem__(descriptor, new)


def web(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Serve a web dashboard to monitor and manage the cluster."""
    try:
        import waitress

        from raft.contrib.web import MAX_REQUEST_BYTES, MIN_TOKEN_LENGTH, make_page
    except ImportError as error:
        raise RaftError(
            f"{error}. Install the missing dependency with: pip install 'raft-threads[web]'"
        ) from None
    token = read_variable(os.environ, "RAFT_WEB_TOKEN")
    if 0 < len(token) < MIN_TOKEN_LENGTH:  # 0.1.0 counted the quotes as part of the token
        token = os.environ["RAFT_WEB_TOKEN"].strip()
    if token != token.encode(errors="replace").decode():
        raise RaftError("RAFT_WEB_TOKEN is not UTF-8. Generate one with `openssl rand -hex 16`")
    system.raise_open_file_limit()
    try:
        server = waitress.create_server(
            make_page(client, token=token),
            map=_EvictingSocketMap(),
            connection_limit=_MAX_CONNECTIONS,
            sockets=_listen_for_page(options.listen),
            max_request_body_size=MAX_REQUEST_BYTES,
        )
    except InvalidConfigError:
        raise RaftError(
            f"RAFT_WEB_TOKEN has {len(token)} characters, which is too short for a login token."
            " Generate one with `openssl rand -hex 16`"
        ) from None
    except (OSError, ValueError) as error:
        raise RaftError(
            f"cannot listen at {options.listen}: {error}. Choose another address with --listen"
            " HOST:PORT"
        ) from error
    url = f"http://{options.listen}"
    print(dump_json({"url": url}) if options.json else url, flush=True)
    server.run()  # returns after a stop signal, once the requests in progress have finished
    return CommandResult("ended")


def serve(options: argparse.Namespace) -> CommandResult:
    """Run a Raft node as a service that other processes connect to.

    SIGTERM, SIGINT and SIGQUIT stop the node, which transfers leadership first. SIGHUP reloads its
    certificates, except in a terminal, where it means a hangup and also stops the node. RAFT_HEALTH
    sets the address for health checks, and RAFT_CLIENTS the address for remote clients.
    """
    configure_logging(as_json=options.json)
    if options.reload and not is_supervised():
        supervise()
    system.limit_malloc_arenas()
    system.raise_open_file_limit()
    sys.setswitchinterval(_GIL_SWITCH_INTERVAL)
    signals: SimpleQueue[int] = SimpleQueue()
    is_started = False
    reloads = sys.stdin is None or not sys.stdin.isatty()
    interrupt: Any = signal.getsignal(signal.SIGTERM)  # see `interrupt_on_stop_signals`

    def ask(number: int, frame: FrameType | None) -> None:
        if not (is_started or (number == system.HANGUP_SIGNAL and reloads)):
            interrupt(number, frame)  # exit now: startup may be blocked until another process ends
        signals.put(number)

    for number in system.STOP_SIGNALS:
        signal.signal(number, ask)
    with ExitStack() as opened:
        with systemd.extend_startup_timeout():
            node, port = _start(options, opened, lambda: is_started and node.is_ready())
        is_started = True
        _log.info("serving node=%s socket=%s", node.stats()["server_id"], options.sockets[-1])
        systemd.notify("READY=1")
        while node.state() is not RaftState.SHUTDOWN and not (options.reload and is_abandoned()):
            try:
                if signals.get(timeout=_POLL_INTERVAL) != system.HANGUP_SIGNAL or not reloads:
                    break
                _reload_certificates(node, port)
            except Empty:
                pass
        systemd.notify("STOPPING=1")
        if node.failure is not None:
            raise RaftError(f"the node stopped because of an error: {node.failure}")
    return CommandResult("")


def _start(
    options: argparse.Namespace, opened: ExitStack, is_ready: Callable[[], bool]
) -> tuple[Raft, Endpoint | None]:
    """Start the health checks, the node and its endpoints, and register them with `opened`.

    Return the node and its TCP endpoint, which is None unless RAFT_CLIENTS is set.
    """
    health, clients = (read_address(os.environ, name) for name in ("RAFT_HEALTH", "RAFT_CLIENTS"))
    credentials = None
    if health:  # start first, so that /livez responds while the node restores a large snapshot
        opened.enter_context(serve_probes(health, is_ready))
    with suppress(OSError, InvalidConfigError):  # the application may choose another socket
        _prepare_socket(options.sockets[-1])
    if clients and not options.reload:  # check now, as the application's function may start a node
        if name := options.node or application_name():
            Application(name, Path)._import()
        read_credentials(os.environ, clients)

    def read_variables(loaded: object) -> None:  # which the application may have read from `.env`
        nonlocal clients, credentials
        with ExitStack() as on_error:
            if isinstance(loaded, Raft):
                on_error.enter_context(loaded)
            clients = read_address(os.environ, "RAFT_CLIENTS")
            credentials = read_credentials(os.environ, clients) if clients else None
            warn_of_unused_variables(os.environ)
            if not health and (address := read_address(os.environ, "RAFT_HEALTH")):
                opened.enter_context(serve_probes(address, is_ready))
            options.find_sockets()
            _prepare_socket(options.sockets[-1])
            on_error.pop_all()

    node = start_node(options.node, is_reloading=options.reload, on_loaded=read_variables)
    opened.enter_context(node)
    opened.enter_context(Endpoint(node, options.sockets[-1]))
    if credentials is None:
        return node, None
    return node, opened.enter_context(Endpoint(node, f"tcp://{clients}", **credentials))


def _prepare_socket(address: str) -> None:
    Address(address)  # reject an overlong socket path before creating a directory
    if address == local_address():
        make_directories(os.path.dirname(LOCAL_SOCKET))


def configure_logging(*, as_json: bool) -> None:
    """Log to stderr, unless the application (Django, for example) has configured logging."""
    if not logging.getLogger().handlers:
        handler = logging.StreamHandler()
        for_people = PrintableFormatter("%(asctime)s %(levelname)s %(message)s")
        handler.setFormatter(JSONFormatter() if as_json else for_people)
        logging.basicConfig(level=logging.INFO, handlers=[handler])
    elif as_json:
        raise UsageError("--json has no effect: the application configures its own logging")


def _reload_certificates(node: Raft, port: Endpoint | None) -> None:
    try:
        node.reload_certificates()
    except RaftError as error:
        _log.warning("SIGHUP: nothing was reloaded: %s", error)
        return
    try:
        if port and (tls := read_credentials(os.environ, "RAFT_CLIENTS")["tls"]):
            port.reload(tls)
    except (RaftError, OSError) as error:
        _log.warning("SIGHUP: failed to reload the client port's certificates: %s", error)


def _listen_for_page(address: str) -> list[socket.socket]:
    """Listen at HOST:PORT, where the host `*` means all interfaces. The port must not be 0."""
    port = 0
    with suppress(ValueError):
        _, port = split_address(address)
    if port:
        return listen_on_each(address.removeprefix("*"))
    raise RaftError(
        f"cannot listen at {address}: --listen must be HOST:PORT, for example 127.0.0.1:8080"
    )
