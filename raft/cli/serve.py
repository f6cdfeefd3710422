"""The long-running subcommands `raft serve` (a node) and `raft web` (the dashboard)."""

import argparse
import gc
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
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
from raft.hosting.node_start import ReloadError
from raft.hosting.serving import start_service
from raft.ipc.credentials import read_credentials
from raft.node import Raft
from raft.runtime import THREADS, Deadline
from raft.transport.listening import listen_on_each, split_address
from raft.types import RaftState
from raft.util import system
from raft.util.variables import read_variable

_log = logging.getLogger("raft.serve")

_POLL_INTERVAL = 0.5  # seconds between checks for a node that has shut itself down
_THREAD_EXIT_TIMEOUT = 1.0  # seconds for the last threads of a stopped node to exit
# GIL switch interval in seconds: how long a busy thread can delay others.
_GIL_SWITCH_INTERVAL = 0.0005
# New objects between two garbage collections. No application is likely to choose the same number.
_RESTART_GC_THRESHOLD = 64_001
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

        from raft.contrib.web import MAX_REQUEST_BYTES, make_page
    except ImportError as error:
        raise RaftError(
            f"{error}. Install the missing dependency with: pip install 'raft-threads[web]'"
        ) from None
    token = read_variable(os.environ, "RAFT_WEB_TOKEN")
    if not token:
        raise RaftError("RAFT_WEB_TOKEN is not set. Generate a token with `openssl rand -hex 16`")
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
    try:
        return _serve(options)
    except ReloadError as error:
        raise UsageError(str(error)) from None


def _serve(options: argparse.Namespace) -> CommandResult:
    configure_logging(as_json=options.json)
    if options.reload and not is_supervised():
        supervise()
    system.enable_crash_tracebacks()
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

    def find_socket() -> str:
        options.find_sockets()
        return str(options.sockets[-1])

    for number in system.STOP_SIGNALS:
        signal.signal(number, ask)
    with ExitStack() as probes, ExitStack() as running:
        with systemd.extend_startup_timeout(), _rare_collections():
            node, endpoints, port = start_service(
                options.node, find_socket, probes, is_reloading=options.reload
            )
            running.enter_context(node)
            running.enter_context(endpoints)
        is_started = True
        server_id = node.stats()["server_id"]
        _log.info("serving node=%s socket=%s", server_id, options.sockets[-1])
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
        with _rare_collections():
            running.close()
    _join_threads(server_id)
    return CommandResult("")


def _join_threads(server_id: str) -> None:
    """Wait for the threads that outlive a node's shutdown, such as the one that reports its end.

    At exit, Python finalizes nothing that a running daemon thread refers to. The state machine's
    open files would then not be flushed.
    """
    deadline = Deadline(THREADS, _THREAD_EXIT_TIMEOUT)
    for thread in threading.enumerate():
        if thread.name.startswith(f"raft-{server_id}-") and thread.is_alive():
            thread.join(deadline.remaining())


@contextmanager
def _rare_collections() -> Iterator[None]:
    """Collect garbage less often, while clients wait for the node to stop or start.

    During `snapshot` and `restore`, the collector would scan the whole state several times. It
    stays enabled, because the application's code may produce any amount of garbage.
    """
    usual = gc.get_threshold()[0]
    gc.set_threshold(_RESTART_GC_THRESHOLD)
    try:
        yield
    finally:
        if gc.get_threshold()[0] == _RESTART_GC_THRESHOLD:  # the application may have set its own
            gc.set_threshold(usual)


def configure_logging(*, as_json: bool) -> None:
    """Log to stderr, unless the application (Django, for example) has configured logging."""
    root = logging.getLogger()
    # A tracing agent adds a handler that exports the records, and prints none.
    if all(type(each).__module__.startswith("opentelemetry.") for each in root.handlers):
        handler = logging.StreamHandler()
        for_people = PrintableFormatter("%(asctime)s %(levelname)s %(message)s")
        handler.setFormatter(JSONFormatter() if as_json else for_people)
        root.addHandler(handler)
        root.setLevel(logging.INFO)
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
