"""The tests' launcher of nodes and other programs as processes, which a test can kill."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Self

from examples.ports import free_address
from raft.client import RaftClient
from raft.errors import RaftError

ROOT = Path(__file__).parents[2]
WAIT_TIMEOUT = 40.0  # seconds after which a test takes a process for hung
_POLL_INTERVAL = 0.02


def wait_for[T](predicate: Callable[[], T | None], what: str, seconds: float = WAIT_TIMEOUT) -> T:
    """Return the first true result of `predicate`, or fail the test after `seconds`."""
    deadline = time.monotonic() + seconds
    while not (found := predicate()):
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {seconds:g} s for {what}")
        time.sleep(_POLL_INTERVAL)
    return found


class Process:
    """A restartable Python program, which runs in `folder` and writes to `NAME.log` there."""

    def __init__(
        self, folder: Path, name: str, arguments: Sequence[str], environment: Mapping[str, str]
    ) -> None:
        """Start Python with `arguments`. Do not wait for it."""
        self.name = name
        self.folder = folder
        self.log = folder / f"{name}.log"
        self.environment = dict(environment)
        self._command = [sys.executable, *arguments]
        self.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self, **more: str) -> None:
        """Start the process, with any changed variables. Do not wait for it."""
        self.environment |= more
        with self.log.open("ab") as log:
            self._log_offset = log.tell()
            self.process = subprocess.Popen(
                self._command,
                cwd=self.folder,
                env=self.environment,
                # With a terminal on stdin, a node would handle SIGHUP differently.
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def output(self) -> str:
        """Return what the process has printed since its latest start."""
        return self.log.read_bytes()[self._log_offset :].decode(errors="replace")

    def wait_for[T](self, predicate: Callable[[], T], what: str) -> T:
        """Return the first true result of `predicate`. Fail at once if the process exits first.

        Errors of a node that is starting or has no leader count as false.
        """
        error = None

        def attempt() -> T | None:
            nonlocal error
            status = self.process.poll()
            try:
                if found := predicate():
                    return found
            except (RaftError, OSError) as raised:
                error = raised
            if status is not None:
                raise AssertionError(f"{self.name} exited with {status} before {what}")
            return None

        try:
            return wait_for(attempt, f"{what} on {self.name}")
        except AssertionError as failure:
            failure.add_note(f"Last error: {error!r}. Output: {self.output()[-1000:]}")
            raise

    def wait(self) -> int:
        """Return the exit status. If the process does not exit in time, kill it and raise."""
        try:
            return self.process.wait(WAIT_TIMEOUT)
        finally:
            self.process.kill()
            self.process.wait()

    def end(self, number: int) -> int:
        """Send signal `number` to the process, wait for it to exit, and return its exit status."""
        self.process.send_signal(number)
        return self.wait()

    def stop(self) -> int:
        """Stop the process with SIGTERM, wait for it to exit, and return its exit status."""
        return self.end(signal.SIGTERM)

    def kill(self) -> None:
        """Kill the process with SIGKILL, to simulate a crash."""
        self.end(signal.SIGKILL)


class Host(Process):
    """The process of a node. By default it is `raft serve` with the shared primitives."""

    def __init__(
        self,
        folder: Path,
        name: str = "n1",
        members: str = "",
        program: str = "raft.shared:make_node",
        *,
        command: Sequence[str] = (),
        **more: str,
    ) -> None:
        """Start the process. Do not wait for it.

        `command` holds the arguments of Python, in place of `-m raft serve PROGRAM`. `more` holds
        additional environment variables.
        """
        self.address = f"unix://{folder}/{name}.sock"
        environment = os.environ | {
            "HOST": name,
            "MEMBERS": members or f"{name}={free_address()}",
            "FOLDER": str(folder / name),
            "RAFT_SOCKET": self.address,
            "PYTHONPATH": str(ROOT),
        }
        arguments = command or ["-m", "raft", "serve", program]
        super().__init__(folder, name, arguments, environment | more)

    def until[T](self, request: Callable[[RaftClient], T], what: str) -> T:
        """Like `wait_for`, for a request that takes a client of this node."""
        with RaftClient(self.address) as client:
            return self.wait_for(lambda: request(client), what)

    def command(self, *arguments: str) -> str:
        """Run a `raft` CLI command against this node, and return its stdout and stderr combined."""
        done = subprocess.run(
            [sys.executable, "-m", "raft", *arguments],
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=WAIT_TIMEOUT,
        )
        return done.stdout


def start_hosts(folder: Path, program: str = "raft.shared:make_node", **more: str) -> list[Host]:
    """Start a three-node cluster, and return its hosts."""
    names = ["n1", "n2", "n3"]
    members = ",".join(f"{name}={free_address()}" for name in names)
    return [Host(folder, name, members, program, **more) for name in names]


def read_members() -> dict[str, str]:
    """In the process of a `Host`, return the members that it was given."""
    return dict(each.split("=") for each in os.environ["MEMBERS"].split(","))


def leader_of(hosts: list[Host]) -> Host | None:
    """Return the leader's host according to the first node that knows a leader, or None."""
    for host in hosts:
        with RaftClient(host.address) as client:
            try:
                _, name = client._request_with_retry(0.5, "leader_with_id")
            except RaftError, TimeoutError:
                continue
            if name:
                return next(each for each in hosts if each.name == name)
    return None
