"""Compare the start of a command or a node with another checkout. Give `.` as a control.

Each checkout has one `raft serve` with default settings, and the two take turns. The first turn
compiles the modules, and does not count. A ratio is the median of the turns, with its 95 %
confidence interval.

"commands" measures the processor time of `raft status` and `raft ping`. "restart" writes to a
dataclass, one command at a time. It then kills the node again and again, and measures the time from
the start of the next process until a query returns the last write.
"""

import argparse
import resource
import shutil
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack

from benchmarks.bench_versions import describe_ratios
from benchmarks.harness.command import exit_on_signals
from benchmarks.harness.processes import (
    THIS_CHECKOUT,
    TIMEOUT,
    BenchmarkError,
    Processes,
    checkout_folder,
    wait_for,
)
from benchmarks.startup_state import Stock
from examples.ports import free_address
from raft import RaftClient

Times = dict[str, float]  # seconds, by the name of the measurement


def children_cpu_time() -> float:
    """Return the processor time of all child processes that have been waited for."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


class Server:
    """A sole voter that runs the code of one checkout, until `stack` is closed."""

    def __init__(self, stack: ExitStack, checkout: str, application: str) -> None:
        self._processes = Processes("startup-", checkout)
        stack.callback(shutil.rmtree, self._processes.folder)
        stack.callback(self._processes.stop)
        self._socket = self._processes.folder / "raft.sock"
        self._variables = {"HOST": "n1", "MEMBERS": f"n1={free_address()}", "RAFT_APP": application}
        self._variables["RAFT_SOCKET"] = str(self._socket)
        self._writes = 0
        self._start()

    def _start(self) -> None:
        self._socket.unlink(missing_ok=True)
        serve = [sys.executable, "-m", "raft", "serve"]
        self._node = self._processes.spawn("node", serve, self._variables)
        wait_for(self._socket.exists, "the node", interval=0.002)  # a client would back off

    def _kill(self) -> None:
        self._node.kill()
        self._node.wait()

    def write_and_crash(self, count: int) -> None:
        """Make `count` writes, each in its own transaction of the log, and kill the node."""
        with RaftClient(self._socket) as client:
            for number in range(count):
                client.call(Stock.add.encode(f"item {number % 1000}", 1), TIMEOUT)
            if client.stats()["last_snapshot_index"] != "0":
                raise BenchmarkError("the node took a snapshot, so it would not replay all writes")
        self._writes = count
        self._kill()

    def time_restart(self) -> Times:
        """Start the node, wait until it has all writes, and kill it."""
        begun, used = time.monotonic(), children_cpu_time()
        self._start()
        with RaftClient(self._socket) as client:
            total = client.query(Stock.total.encode(), TIMEOUT)
            seconds = time.monotonic() - begun
        self._kill()
        if total != self._writes:
            raise BenchmarkError(f"the node has {total} of {self._writes} writes")
        return {"restart": seconds, "its processor time": children_cpu_time() - used}

    def time_commands(self) -> Times:
        """Run each command once."""
        times = {}
        for name in ("status", "ping"):
            used, command = children_cpu_time(), [sys.executable, "-m", "raft", name]
            if status := self._processes.spawn(name, command, self._variables).wait(TIMEOUT):
                raise BenchmarkError(f"raft {name} exited with status {status}")
            times[f"raft {name}"] = children_cpu_time() - used
        return times


def compare(servers: Sequence[Server], measure: Callable[[Server], Times], turns: int) -> None:
    """Measure two servers in turns, and print the first one's times as ratios to the other's."""
    times: list[list[Times]] = [[], []]
    for turn in range(1 + turns):
        for i in (0, 1) if turn % 2 else (1, 0):
            times[i].append(measure(servers[i]))
    for name in times[0][0]:
        own, other = ([each[name] for each in side[1:]] for side in times)
        ratios = describe_ratios([a / b for a, b in zip(own, other, strict=True)])
        medians = f"{statistics.median(own):.3f} s against {statistics.median(other):.3f} s"
        print(f"{name}: {medians}, ratio {ratios}")


def main() -> None:
    """Print the ratios of this checkout's times to the other's."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("commands", "restart"))
    parser.add_argument("checkout", type=checkout_folder, help="another version of this library")
    parser.add_argument("--turns", type=int, default=15, help="default: %(default)s")
    parser.add_argument("--writes", type=int, default=20_000, help="default: %(default)s")
    parser.add_argument("--shared", action="store_true", help="also serve raft.shared")
    options = parser.parse_args()
    if min(options.turns, options.writes) < 1:
        parser.error("--turns and --writes must be positive")
    exit_on_signals()
    application = f"benchmarks.startup_state:{'with_shared' if options.shared else 'Stock'}"
    is_restart = options.what == "restart"
    with ExitStack() as stack:
        servers = []
        for checkout in (str(THIS_CHECKOUT), options.checkout):
            servers.append(Server(stack, checkout, application))
            if is_restart:
                servers[-1].write_and_crash(options.writes)
        compare(servers, Server.time_restart if is_restart else Server.time_commands, options.turns)


if __name__ == "__main__":
    main()
