"""Starts the nodes and programs of one checkout in the working directory, and times them."""

import gc
import os
import resource
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import raft
from benchmarks.harness.processes import TIMEOUT, BenchmarkError, Process, wait_until_ready
from benchmarks.harness.procfs import cpu_clock
from examples.ports import free_address

type Work = Callable[[], object]
type Baseline = tuple[str, Work]


class Row(NamedTuple):
    """One measurement, and that of its baseline."""

    title: str
    figure: float
    baseline_name: str
    baseline: float


class Lab:
    """The processes of one group of rows. They end with this process's session."""

    def __init__(self, group: Callable[[Lab], Iterator[Row]], scale: float) -> None:
        self._rows, self._scale = group(self), scale
        self.nodes: dict[str, Process] = {}
        self._variables: dict[str, str] = {}

    def next_row(self) -> Row | None:
        """Measure one more row, or return None after the last one."""
        check(str(Path(raft.__file__).resolve().parents[1]), os.environ["PYTHONPATH"])
        if (row := next(self._rows, None)) is None:
            for name in list(self.nodes):
                self.stop(name, signal.SIGKILL)
        return row

    def scaled(self, count: int) -> int:
        return max(1, round(count * self._scale))

    def time(self, title: str, work: Work, baseline: Baseline, repeat: int = 0) -> Row:
        """Time one call of each function, or with `repeat` the mean of many after a warm-up."""
        figures = []
        for function in work, baseline[1]:
            if repeat:
                function()
            gc.collect()  # or else a row could be charged for the garbage of earlier ones
            began, count = self._processor_seconds(), self.scaled(repeat)
            for _ in range(count):
                function()
            figures.append((self._processor_seconds() - began) * 1000 / count)
        return Row(title, figures[0], baseline[0], figures[1])

    def _processor_seconds(self) -> float:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        nodes = sum(time.clock_gettime(cpu_clock(each.pid)) for each in self.nodes.values())
        return time.process_time() + ended.ru_utime + ended.ru_stime + nodes

    def start_cluster(self, app: str = "", size: int = 1) -> raft.RaftClient:
        """Start the nodes n1, n2 and so on, and return a client of n1 once there is a leader."""
        Path("secret").touch(0o600)
        Path("secret").write_text(secrets.token_hex(32))
        names = [f"n{number + 1}" for number in range(size)]
        members = ",".join(f"{name}={free_address()}" for name in names)
        self._variables = {"MEMBERS": members, "SECRET_FILE": "secret"}
        for name in names:
            self.start(name, **({"RAFT_APP": app, "RAFT_RELEASE": "first"} if app else {}))
        client = connect("n1")
        client.wait_for_leader(TIMEOUT)
        return client

    def start(self, name: str, **changes: str) -> None:
        """Start a node. The changed variables also apply to later starts."""
        self._variables |= changes
        socket = Path(f"{name}.sock").absolute()
        socket.unlink(missing_ok=True)
        own = {"HOST": name, "FOLDER": os.path.abspath(name), "RAFT_SOCKET": str(socket)}
        command = [sys.executable, "-m", "raft", "serve"]
        self.nodes[name] = subprocess.Popen(command, env=os.environ | self._variables | own)
        wait_until_ready(self.nodes[name], socket.exists, name)

    def stop(self, name: str, signal_number: int) -> None:
        node = self.nodes.pop(name)
        node.send_signal(signal_number)
        node.wait(TIMEOUT)

    def python(self, *arguments: str) -> Work:
        """Return a function that runs a new interpreter, whose `RAFT_SOCKET` is that of n1."""
        variables = os.environ | {"RAFT_SOCKET": os.path.abspath("n1.sock")}
        command = [sys.executable, *arguments]
        return lambda: subprocess.run(command, env=variables, check=True, timeout=TIMEOUT)

    def time_commands(self, subject: str, baseline: Baseline, *commands: str) -> Iterator[Row]:
        """Time some commands of `raft`, including their imports."""
        for words in map(str.split, commands):
            work = self.python("-m", "raft", *words)
            yield self.time(f"{subject}: `raft {words[0]}`", work, baseline)


def connect(name: str) -> raft.RaftClient:
    """Return a client at a node's socket file."""
    return raft.RaftClient(os.path.abspath(f"{name}.sock"))


def check(found: object, expected: object) -> None:
    """Raise `BenchmarkError` for a wrong result."""
    if found != expected:
        raise BenchmarkError(f"expected {expected!r:.200}, but found {found!r:.200}")
