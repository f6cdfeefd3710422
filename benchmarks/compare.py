"""Compare how locks, writes and reads behave under failures in this library and other systems.

    python -m benchmarks.compare
    python -m benchmarks.compare --systems ours,redis --rounds 1

benchmarks/README.md has the method. Requires Linux. Systems that are not installed are reported
and skipped.
"""

from __future__ import annotations

import argparse
import logging
import re
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.compare_service import Service
from benchmarks.compare_systems import SERVICES
from benchmarks.systems import MissingError, describe_python
from tests.e2e.processes.hosts import PATIENCE

WRITES = 100
FOLLOWER_PAUSE = 0.02  # seconds for which a follower is paused
CONNECT_DELAY = 1.0  # seconds for a client to connect and to queue for a lock


class Client:
    """A subprocess that acquires a lock and keeps holding it."""

    def __init__(self, service: Service, address: str, name: str) -> None:
        program = [sys.executable, "-m", "benchmarks.compare_locks"]
        self.process = service.spawn(*program, service.lock, address, name, str(service.ttl))
        self.expect("start")

    def wait_for_line(self, seconds: float) -> bool:
        """Return True if the client prints a status line within `seconds`.

        The client prints a line when it starts, when it acquires the lock, and when it loses it.
        """
        assert self.process.stdout is not None
        while select.select([self.process.stdout], [], [], seconds)[0]:
            line = self.process.stdout.readline()
            if not line:
                raise RuntimeError("a lock client exited unexpectedly")
            if line.strip():  # etcdctl adds an empty line
                return True
        return False

    def expect(self, what: str) -> None:
        """Wait for the client's next status line, and raise `TimeoutError` if none arrives."""
        if not self.wait_for_line(PATIENCE):
            raise TimeoutError(f"a client did not {what}")


def count_syncs(service: Service) -> int:
    """Count the disk sync calls of all servers while one client makes sequential writes."""
    if shutil.which("strace") is None:
        raise MissingError("strace is not installed")
    service.write()
    pids = [pid for server in service.servers for pid in _process_tree(server.pid)]
    trace = service.folder / "trace"
    calls = "trace=fsync,fdatasync,msync,sync_file_range,syncfs,sync"
    command = ["strace", "-f", "-e", calls, "-o", str(trace), *(f"-p{pid}" for pid in pids)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as strace:
        try:
            assert strace.stderr is not None
            for _ in pids:
                line = strace.stderr.readline()
                if not re.search("attached|No such process", line):  # a child may have exited
                    raise MissingError(f"strace cannot attach: {line.strip()}")
            for _ in range(WRITES):
                service.write()
        finally:
            strace.terminate()
            strace.communicate()
    return len(re.findall(r"sync\w*\(", trace.read_text()))


def _process_tree(pid: int) -> list[int]:
    try:
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except FileNotFoundError:
        return []
    return [pid, *(each for child in children for each in _process_tree(int(child)))]


def count_stale_reads(service: Service, reads: int = WRITES) -> int:
    """Count the stale reads on a briefly paused follower, reading after each acknowledged write."""
    follower, stale = service.servers[1], 0
    for _ in range(reads):
        follower.send_signal(signal.SIGSTOP)
        resume = threading.Timer(FOLLOWER_PAUSE, follower.send_signal, [signal.SIGCONT])
        resume.start()
        service.write()
        stale += service.read() < service.written
        resume.join()
    return stale


def time_takeover(service: Service, signum: signal.Signals) -> float:
    """Signal a lock's owner, and return the seconds until a waiting client acquires the lock."""
    name, (first, second) = uuid.uuid4().hex, service.clients()
    owner = Client(service, first, name)
    owner.expect("get a free lock")
    waiter = Client(service, second, name)
    if waiter.wait_for_line(CONNECT_DELAY):
        raise RuntimeError("two owners without a failure")
    began = time.monotonic()
    owner.process.send_signal(signum)
    waiter.expect("get the lock of a lost owner")
    seconds = time.monotonic() - began
    owner.process.kill()
    waiter.process.kill()
    return seconds


def lose_server(service: Service, watch: float) -> str:
    """Fail the server that granted a lock, and report whether a second client acquires the lock."""
    name, (first, second) = uuid.uuid4().hex, service.prepare_loss()
    owner = Client(service, first, name)
    if not owner.wait_for_line(service.ttl):
        return "no: the lock was not granted"
    waiter = Client(service, second, name)
    if waiter.wait_for_line(CONNECT_DELAY):
        raise RuntimeError("two owners without a failure")
    service.lose_server()
    if waiter.wait_for_line(watch):
        if owner.wait_for_line(0):
            return "yes, after the owner had noticed"
        began = time.monotonic()
        owner.expect("notice that it has lost the lock")
        return f"yes: two owners for {time.monotonic() - began:.1f} s"
    has_given_up = owner.wait_for_line(0)
    owner.process.kill()
    waiter.expect(
        "get the lock after the owner was killed"
    )  # proves that the owner was blocking it
    return "no, but the owner gave the lock up" if has_given_up else "no"


@contextmanager
def running(name: str, ttl: float) -> Iterator[tuple[Service, str]]:
    """Start a system, and yield it with its version. Remove its processes and files on exit."""
    with tempfile.TemporaryDirectory(prefix="compare") as top, ExitStack() as cleanup:
        folder = Path(top, "s")
        folder.mkdir()
        service = SERVICES[name](folder, ttl, cleanup)
        yield service, service.start()


def run_trials(service: Service) -> Iterator[str]:
    """Run the trials, and yield a result line for each. The last trial kills a server."""
    try:
        yield f"syncs for {WRITES} writes: {count_syncs(service)}"
    except MissingError as error:
        yield f"sync count skipped: {error}"
    if len(service.servers) > 1:
        yield f"stale reads of {WRITES} on a follower: {count_stale_reads(service)}"
    if service.lock:
        yield f"owner killed, next owner after: {time_takeover(service, signal.SIGKILL):.2f} s"
        yield f"owner paused, next owner after: {time_takeover(service, signal.SIGSTOP):.2f} s"
        yield f"server lost, second owner: {lose_server(service, 2 * service.ttl)}"


def main() -> None:
    """Run the trials for each system, with new servers in each round."""
    parser = argparse.ArgumentParser(description="Compare locks, writes and reads under failures.")
    parser.add_argument("--systems", default=",".join(SERVICES), help="default: %(default)s")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--ttl", type=int, default=10, help="lock and session TTL, in seconds")
    options = parser.parse_args()
    names = options.systems.split(",")
    if unknown := set(names) - set(SERVICES):
        parser.error(f"no such system: {', '.join(sorted(unknown))}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # run the cleanup on SIGTERM too
    logging.getLogger("kazoo").setLevel(logging.CRITICAL)  # kazoo logs every reconnect attempt
    print(f"{describe_python()}; TTL {options.ttl} s")
    for name in names:
        try:
            for number in range(1, options.rounds + 1):
                with running(name, options.ttl) as (service, versions):
                    print(f"{name}, round {number}: {versions}", flush=True)
                    for line in run_trials(service):
                        print(f"  {line}", flush=True)
        except MissingError as error:
            print(f"{name} skipped: {error}", flush=True)


if __name__ == "__main__":
    main()
