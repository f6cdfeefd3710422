"""Test harness: three hosts, each with a node and workers that run durable functions.

The workers append events to a shared file, one JSON value per line, with monotonic timestamps.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from raft.shared import Shared
from tests.support.hosts import WAIT_TIMEOUT, Host, start_hosts

Note = dict[str, Any]


def say(kind: str, **note: Any) -> None:
    """Note something; in a process of a host."""
    note |= {"kind": kind, "at": time.monotonic(), "pid": os.getpid()}
    with open("notes", "a") as notes:
        notes.write(json.dumps(note) + "\n")


class Process:
    """A program of a host, which can be started again."""

    def __init__(self, host: Host, arguments: Sequence[str], **more: str) -> None:
        """Start Python with some arguments; `more` are variables of its environment."""
        self.host, self.more = host, more
        self._command = [sys.executable, *arguments]
        self.start()

    def start(self) -> None:
        """Start the process."""
        with self.host.log.with_suffix(".more.log").open("ab") as log:
            self.process = subprocess.Popen(
                self._command,
                cwd=self.host.folder,
                env=self.host.environment | self.more,
                stderr=log,
            )

    def kill(self, number: int = signal.SIGKILL) -> None:
        """End the process."""
        self.process.send_signal(number)
        self.process.wait(WAIT_TIMEOUT)


class Crew:
    """The hosts, their other processes, and the notes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        (folder / "notes").touch()
        self.hosts = start_hosts(folder)
        self.processes: list[Process] = []

    def add_workers(self, module: str, each: int = 1, **more: str) -> list[Process]:
        """Start `raft work` on all hosts, and wait until the cluster knows the workers."""
        command = ["-m", "raft", "work", module]
        new = [Process(host, command, **more) for host in self.hosts for _ in range(each)]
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
            # `until` has returned before `ask` changes.
            until(lambda: {f["workers"] for f in ask("functions").values()} == {count})  # noqa: B023

    def notes(self, kind: str) -> list[Note]:
        """Return the notes of a kind, in their order."""
        lines = (self.folder / "notes").read_text().split("\n")[:-1]
        return [note for note in map(json.loads, lines) if note["kind"] == kind]


def until(find: Callable[[], Any], seconds: float = WAIT_TIMEOUT) -> Any:
    """Return what is found, as soon as it is."""
    end = time.monotonic() + seconds
    while not (found := find()):
        if time.monotonic() > end:
            raise TimeoutError(f"{find} has found nothing in {seconds:g} s")
        time.sleep(0.02)
    return found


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
