"""Test harness: three hosts, each with a node and workers that run durable functions.

The workers append events to a shared file, one JSON value per line, with monotonic timestamps.
"""

import json
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from raft.shared import Shared
from tests.support.hosts import WAIT_TIMEOUT, Host, Process, start_hosts, wait_for

Note = dict[str, Any]


def say(kind: str, **note: Any) -> None:
    """Note something; in a process of a host."""
    note |= {"kind": kind, "at": time.monotonic(), "pid": os.getpid()}
    with open("notes", "a") as notes:
        notes.write(json.dumps(note) + "\n")


class Program(Process):
    """A further program of a host, with that host's variables."""

    def __init__(self, host: Host, arguments: Sequence[str], **more: str) -> None:
        self.host = host
        super().__init__(host.folder, f"{host.name}.more", arguments, host.environment | more)


class Crew:
    """The hosts, their other processes, and the notes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "notes").touch()
        self.hosts = start_hosts(folder)
        self.processes: list[Program] = []

    def add_workers(self, module: str, each: int = 1, **more: str) -> list[Program]:
        """Start `raft work` on all hosts, and wait until the cluster knows the workers."""
        command = ["-m", "raft", "work", module]
        new = [Program(host, command, **more) for host in self.hosts for _ in range(each)]
        self.processes += new
        self.wait_for_workers(len(new))
        return new

    def shared(self, host: Host | None = None) -> Shared:
        """Return the shared parts, by the node of a host."""
        return Shared((host or self.hosts[0]).address, timeout=WAIT_TIMEOUT)

    def wait_for_workers(self, count: int) -> None:
        """Wait until each host knows of just so many workers."""
        for host in self.hosts:
            ask = self.shared(host)._parts.query_runs
            wait_for(
                lambda ask=ask: {f["workers"] for f in ask("functions").values()} == {count},
                f"{count} workers",
            )

    def notes(self, kind: str) -> list[Note]:
        """Return the notes of a kind, in their order."""
        lines = (self.folder / "notes").read_text().split("\n")[:-1]
        return [note for note in map(json.loads, lines) if note["kind"] == kind]


@contextmanager
def crew_in(folder: Path) -> Iterator[Crew]:
    """Have hosts meanwhile."""
    crew = Crew(folder)
    try:
        yield crew
    finally:
        for process in crew.processes:
            process.kill()
        for host in crew.hosts:
            host.kill()


def check(name: str, run: Callable[[Crew], list[str]]) -> int:
    """Run a trial, print what is wrong, and return the exit status. Logs of a failure stay."""
    folder = Path(tempfile.mkdtemp(prefix=f"{name}-"))
    print(f"logs and stores: {folder}", flush=True)
    with crew_in(folder) as crew:
        found = run(crew)
    for text in found:
        print(f"VIOLATION {text}")
    print(f"violations={len(found)}")
    if not found:
        shutil.rmtree(folder)
    return int(bool(found))
