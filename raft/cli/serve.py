"""`raft serve` and `raft web`: the commands that go on until they are told to end."""

from __future__ import annotations

import argparse
import ctypes
import importlib
import json
import logging
import os
import resource
import signal
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any

from raft.cli import systemd
from raft.cli.admin import Answer, UsageError
from raft.cli.probes import answering_probes
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import InvalidConfigError, RaftError, StoreLockedError
from raft.ipc.protocol import Address
from raft.node import Raft
from raft.service.dev_node import open_lone_node
from raft.service.environment import read_address, read_credentials
from raft.shared import SharedMachine, make_node
from raft.shared.client.discovery import LOCAL_SOCKET, local_address
from raft.transport.listening import split_address
from raft.types import RaftState, printable
from raft.util.files import make_directories

_log = logging.getLogger("raft.serve")

_LOOK = 0.5  # seconds between two looks whether the node has ended by itself
_SWITCH = 0.0005  # seconds that a thread which computes keeps the others waiting at each step
_FOLDER = "data/dev"  # of the node for development
_OF_CLUSTERS = ("MEMBERS", "SECRET_FILE", "RAFT_TLS", "RAFT_LISTEN")
_MOST_HEAPS = -8  # M_ARENA_MAX of mallopt(3)
_MOST_IDLE = 256  # connections to the page that have no request under way
_MOST_CONNECTIONS = 512  # to the page; `select` takes no descriptor above 1,023


class PrintableFormatter(logging.Formatter):
    """Escapes control characters: a record may quote a foreign file, or a client."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as it may go to a terminal."""
        return printable(super().format(record))


class _JSONFormatter(logging.Formatter):
    """Makes one line of each record, for programs that collect logs."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as an object; its message ends with the traceback, if it has one."""
        found = {"at": record.created, "level": record.levelname, "logger": record.name}
        return json.dumps(found | {"message": super().format(record)})


class _Sockets(dict[int, Any]):
    """The sockets of waitress, by descriptor. The oldest idle connection gives way to a new one.

    By itself waitress takes no more connections at its limit. So strangers who connect and say
    nothing, or a byte now and then, would keep load balancers from `/readyz`.
    """

    def __setitem__(self, descriptor: int, new: Any) -> None:
        connections = [each for each in self.values() if hasattr(each, "requests")]
        idle = [each for each in connections if not (each.requests or each.will_close)]
        if len(idle) >= _MOST_IDLE:
            idle[0].will_close = True
        super().__setitem__(descriptor, new)


def web(client: RaftClient, options: argparse.Namespace) -> Answer:
    """Serve a page that shows the cluster, and can change it."""
    token = os.environ.get("RAFT_WEB_TOKEN", "").strip()  # secret stores add a line end
    try:
        import waitress

        from raft.contrib.web import MOST_BYTES, make_page
    except ImportError as error:
        raise RaftError(f"{error}: pip install 'raft-threads[web]'") from None
    allow_many_files()
    try:
        server = waitress.create_server(
            make_page(client, token=token),
            map=_Sockets(),
            connection_limit=_MOST_CONNECTIONS,
            listen=_check_listen(options.listen),
            max_request_body_size=MOST_BYTES,
        )
    except InvalidConfigError:
        raise RaftError(
            f"RAFT_WEB_TOKEN has {len(token)} characters, which is too short for what operators log"
            " in with. Set it to what `openssl rand -hex 16` prints"
        ) from None
    except (OSError, ValueError) as error:
        raise RaftError(
            f"cannot listen at {options.listen}: {error}. Give a free address: --listen HOST:PORT"
        ) from error
    url = f"http://{options.listen}"
    print(json.dumps({"url": url}) if options.json else url, flush=True)
    server.run()
    return Answer("ended")


def serve(options: argparse.Namespace) -> Answer:
    """Run a node, and serve it to other processes.

    A signal ends it, and it hands leadership over first. SIGHUP has it read its certificates again.
    In a terminal SIGHUP ends it, too, as it comes when that is closed. RAFT_HEALTH is an address
    for probes, and RAFT_CLIENTS one for programs of other machines.
    """
    start_log(as_json=options.json)
    _use_one_heap()
    allow_many_files()
    sys.setswitchinterval(_SWITCH)
    asked: SimpleQueue[int] = SimpleQueue()
    is_started = False
    reloads = not sys.stdin.isatty()

    def ask(number: int, _: FrameType | None) -> None:
        if not (is_started or (number == signal.SIGHUP and reloads)):
            sys.exit(0)  # it may be waiting for another process to end
        asked.put(number)

    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(number, ask)
    with ExitStack() as opened:
        with systemd.starting():
            node, port = _start(options, opened, lambda: is_started and node.is_ready())
        is_started = True
        _log.info("serving node=%s socket=%s", node.stats()["server_id"], options.sockets[-1])
        systemd.notify("READY=1")
        while node.state() is not RaftState.SHUTDOWN:
            try:
                if asked.get(timeout=_LOOK) != signal.SIGHUP or not reloads:
                    break
                _reload(node, port)
            except Empty:
                pass
        systemd.notify("STOPPING=1")
        if node.failure is not None:
            raise RaftError(f"the node has ended: {node.failure}")
    return Answer("")


def _start(
    options: argparse.Namespace, opened: ExitStack, is_ready: Callable[[], bool]
) -> tuple[Raft, Endpoint | None]:
    """Start the node and all that serves it; return it with its port for clients, if it has one."""
    health, clients = (read_address(os.environ, name) for name in ("RAFT_HEALTH", "RAFT_CLIENTS"))
    credentials = read_credentials(os.environ, clients) if clients else None
    if health:  # first: a node that restores a large state is alive
        opened.enter_context(answering_probes(health, is_ready))
    Address(options.sockets[-1])  # refuses a path that is too long, before a folder is made
    if options.sockets[-1] == local_address():
        make_directories(os.path.dirname(LOCAL_SOCKET))
    node = opened.enter_context(_load(options.node) if options.node else _default_node())
    opened.enter_context(Endpoint(node, options.sockets[-1]))
    if credentials is None:
        return node, None
    return node, opened.enter_context(Endpoint(node, f"tcp://{clients}", **credentials))


def start_log(*, as_json: bool) -> None:
    """Log to standard error, unless the program has said where, as Django's settings may."""
    if not logging.getLogger().handlers:
        handler = logging.StreamHandler()
        for_people = PrintableFormatter("%(asctime)s %(levelname)s %(message)s")
        handler.setFormatter(_JSONFormatter() if as_json else for_people)
        logging.basicConfig(level=logging.INFO, handlers=[handler])
    elif as_json:
        raise UsageError("this program has set up its own logging: choose the format there")


def _reload(node: Raft, port: Endpoint | None) -> None:
    try:
        node.reload_certificates()
    except RaftError as error:
        _log.warning("SIGHUP: nothing was reloaded: %s", error)
        return
    try:
        if port and (tls := read_credentials(os.environ, "RAFT_CLIENTS")["tls"]):
            port.reload(tls)
    except (RaftError, OSError) as error:
        _log.warning("SIGHUP: the port for clients keeps its certificates: %s", error)


def _check_listen(address: str) -> str:
    """Return where to listen, or raise for what waitress would take for something else."""
    try:
        _, port = split_address(address)
        if port:
            return address
    except ValueError:
        pass
    raise RaftError(f"cannot listen at {address}: give --listen HOST:PORT, as in 127.0.0.1:8080")


def _use_one_heap() -> None:
    """Have all threads take their memory from one heap, unless MALLOC_ARENA_MAX is set.

    The C library of Linux gives them up to eight heaps for each core, and each of these stays as
    large as it once was. One is enough, because only one thread of Python runs at a time.
    """
    if sys.platform == "linux" and "MALLOC_ARENA_MAX" not in os.environ:
        set_option = getattr(ctypes.CDLL(None), "mallopt", None)  # other C libraries lack it
        if set_option is not None:
            set_option(_MOST_HEAPS, 1)


def allow_many_files() -> None:
    """Allow as many open files as the administrator does: each client takes two."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # macOS takes less than it says
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def _default_node() -> Raft:
    """Start a node with the shared parts; a lone one, unless variables speak of a cluster.

    Three lone nodes in place of one cluster would give each lock to three owners.
    """
    if any(os.environ.get(name, "").strip() for name in _OF_CLUSTERS):
        return make_node()
    _log.info("one node for development; `raft help install` sets up a cluster folder=%s", _FOLDER)
    logging.getLogger("raft").setLevel(logging.WARNING)  # its elections are of no interest
    _log.setLevel(logging.INFO)
    try:
        return open_lone_node(_FOLDER, SharedMachine())
    except StoreLockedError:
        raise RaftError("`raft serve` runs in this folder already: use it, or stop it") from None


def _load(name: str) -> Raft:
    """Call a function by its name for a node."""
    node = import_named(name)()
    if not isinstance(node, Raft):
        raise RaftError(f"{name} must return a started raft.Raft, not {type(node).__name__}")
    return node


def import_named(name: str) -> Callable[[], object]:
    """Import a function by its name, or a node that its module has made."""
    module, _, attribute = name.partition(":")
    sys.path.insert(0, str(Path.cwd()))
    try:
        make = getattr(importlib.import_module(module), attribute or "make_node")
    except (ImportError, AttributeError, ValueError) as error:
        raise RaftError(f"{name} cannot be imported, give MODULE:NAME: {error}") from error
    return make if callable(make) else lambda: make
