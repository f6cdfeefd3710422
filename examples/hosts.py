"""Simulate three hosts on this machine, each with a `raft serve` node and a web server."""

import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from examples.ports import free_address

HOSTS = ("host1", "host2", "host3")
_STOP_TIMEOUT = 10.0
_BOARD_NODE = "examples.board:Board"


class Host:
    """One simulated host: a node process and a web server process."""

    def __init__(
        self, name: str, folder: Path, members: dict[str, str], web: tuple[str, ...], node: str
    ):
        self.name = name
        self.http = free_address()
        self.socket = f"unix://{folder}/{name}.sock"
        self.log = folder / f"{name}.log"
        self._environment = os.environ | {
            "RAFT_APP": node,
            "HOST": name,
            "FOLDER": str(folder / name),
            "MEMBERS": ",".join(map("=".join, members.items())),
            "RAFT_SOCKET": self.socket,
        }
        port = self.http.rpartition(":")[2]
        self._web_command = [part.format(http=self.http, port=port) for part in web]
        self.node = self.start_node()
        self.web = self.start_web()

    def _start(self, *command: str) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-m", *command], env=self._environment, stdout=log, stderr=log
            )

    def start_node(self) -> subprocess.Popen[bytes]:
        """Start the node process, or restart it after a crash."""
        self.node = self._start("raft", "serve")
        return self.node

    def start_web(self) -> subprocess.Popen[bytes]:
        """Start the web server."""
        self.web = self._start(*self._web_command)
        return self.web

    def stop(self) -> None:
        """Stop the web server, then the node."""
        for process in (self.web, self.node):
            process.terminate()
            try:
                process.wait(_STOP_TIMEOUT)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextmanager
def three_hosts(folder: Path, *web: str, node: str = _BOARD_NODE) -> Iterator[list[Host]]:
    """Run three hosts that keep their data and logs in `folder`.

    `web` is the web server's Python module followed by its arguments. `node` is the state machine,
    as RAFT_APP names it.
    """
    members = {name: free_address() for name in HOSTS}
    hosts: list[Host] = []
    with ExitStack() as stack:
        for name in HOSTS:
            hosts.append(Host(name, folder, members, web, node))
            stack.callback(hosts[-1].stop)
        yield hosts


def run(
    *web: str,
    node: str = _BOARD_NODE,
    hint: str = "Make a change on one host, then reload another.",
) -> None:
    """Run three hosts until the user presses Ctrl+C. See `three_hosts` for `web` and `node`."""
    stopping = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopping.set())
    with (
        tempfile.TemporaryDirectory(prefix="raft-") as folder,
        three_hosts(Path(folder), *web, node=node) as hosts,
    ):
        for host in hosts:
            print(f"{host.name}: http://{host.http}")
            print(f"  its log: {host.log}\n  its node: raft status --socket {host.socket}")
        print(f"{hint} Press Ctrl+C to stop.", flush=True)
        stopping.wait()
