"""Hosts with a node each, in a process of its own, which can be killed."""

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
PATIENCE = 40.0  # seconds


class Host:
    """`raft serve` in a folder, again and again; by default with the shared parts."""

    def __init__(
        self,
        folder: Path,
        name: str = "n1",
        members: str = "",
        program: str = "raft.shared:make_node",
        **more: str,
    ) -> None:
        """Start the node; `more` are variables of its environment."""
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
        """Start the node; its clients wait for it."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command,
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,  # a terminal there would change what SIGHUP means
                stderr=log,
            )

    def end(self, number: int) -> int:
        """Send the node a signal; return its exit status."""
        self.process.send_signal(number)
        return self.process.wait(PATIENCE)

    def kill(self) -> None:
        """End the node at once, as a crash would."""
        self.end(signal.SIGKILL)

    def command(self, *arguments: str) -> str:
        """Run an operator's command for this node; return what it says."""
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
    """Start the nodes of three hosts as one cluster."""
    names = ["n1", "n2", "n3"]
    members = ",".join(f"{name}={free_address()}" for name in names)
    return [Host(folder, name, members, program) for name in names]


def leader_of(hosts: list[Host]) -> Host | None:
    """Return the host whose node leads, as one of them says."""
    for host in hosts:
        with RaftClient(host.address) as client:
            try:
                _, name = client._read(0.5, "leader_with_id")
            except (RaftError, TimeoutError):
                continue
            if name:
                return next(each for each in hosts if each.name == name)
    return None
