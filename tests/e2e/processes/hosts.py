"""Helpers that run each node in its own `raft serve` process, so that tests can kill it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from examples.kv.tour import free_address
from raft.client import RaftClient
from raft.errors import RaftError

ROOT = Path(__file__).parents[3]
PATIENCE = 40.0  # seconds to wait for a process to exit


class Host:
    """A restartable `raft serve` process. By default it serves the shared primitives."""

    def __init__(
        self,
        folder: Path,
        name: str = "n1",
        members: str = "",
        program: str = "raft.shared:make_node",
        **more: str,
    ) -> None:
        """Start the node. `more` holds additional environment variables."""
        self.name = name
        self.folder = folder
        self._command = [sys.executable, "-m", "raft", "serve", program]
        self.address = f"unix://{folder}/{name}.sock"
        self.log = folder / f"{name}.log"
        self.environment = os.environ | {
            "HOST": name,
            "MEMBERS": members or f"{name}={free_address()}",
            "FOLDER": str(folder / name),
            "RAFT_SOCKET": self.address,
            "PYTHONPATH": str(ROOT),
            **more,
        }
        self.start()

    def start(self) -> None:
        """Start the node's process, without waiting for it to become ready."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command,
                cwd=self.folder,
                env=self.environment,
                # With a terminal on stdin, the node would handle SIGHUP differently.
                stdin=subprocess.DEVNULL,
                stderr=log,
            )

    def end(self, number: int) -> int:
        """Send signal `number` to the node, wait for it to exit, and return its exit status."""
        self.process.send_signal(number)
        return self.process.wait(PATIENCE)

    def kill(self) -> None:
        """Kill the node with SIGKILL, to simulate a crash."""
        self.end(signal.SIGKILL)

    def command(self, *arguments: str) -> str:
        """Run a `raft` CLI command against this node, and return its stdout and stderr combined."""
        done = subprocess.run(
            [sys.executable, "-m", "raft", *arguments],
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PATIENCE,
        )
        return done.stdout


def start_hosts(folder: Path, program: str = "raft.shared:make_node") -> list[Host]:
    """Start a three-node cluster, and return its hosts."""
    names = ["n1", "n2", "n3"]
    members = ",".join(f"{name}={free_address()}" for name in names)
    return [Host(folder, name, members, program) for name in names]


def leader_of(hosts: list[Host]) -> Host | None:
    """Return the leader's host according to the first node that knows a leader, or None."""
    for host in hosts:
        with RaftClient(host.address) as client:
            try:
                _, name = client._request_with_retry(0.5, "leader_with_id")
            except (RaftError, TimeoutError):
                continue
            if name:
                return next(each for each in hosts if each.name == name)
    return None
