"""Write large values to three hosts whose disks are nearly full. Needs root.

    python -m tests.e2e.processes.full_disks --minutes 10

Each node uses the default settings, and keeps its data directory on a small tmpfs that this script
mounts and removes. A client on each host overwrites a few keys of a shared dict. The log outgrows
the disks every few seconds, and no operator intervenes. No write may take longer than
`LONGEST_GAP`, no node may exit, and every host must have the latest values at the end.

Exit status: 0 on success, 1 if a check failed (the directory with the logs is kept).
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from raft.errors import RaftError
from raft.shared import Shared
from tests.support.hosts import WAIT_TIMEOUT, Host, start_hosts

MIB = 1 << 20
VALUE_BYTES = MIB // 2
LONGEST_GAP = 30.0  # seconds: three times as long as a leader with a full disk waits to hand over
LOOK_SECONDS = 0.1
EVENTS = {  # in the logs of the nodes
    "full": "disk is almost full, rejecting client entries",
    "failed-writes": "write failed",
    "snapshots": "snapshot taken",
    "installs": "installed snapshot",
    "leaders": "entering state role=Leader",
}


class Writer:
    """The client of one host, with keys of its own."""

    def __init__(self, host: Host, keys: int, pause: float) -> None:
        self.host = host
        self.values = Shared(host.address).dict("values")
        self.outcomes: Counter[str] = Counter()
        self.longest_gap = 0.0
        # By key: the number of the latest write that was acknowledged. Later ones may count, too.
        self.latest: dict[str, int] = {}
        self._keys = keys
        self._pause = pause

    def run(self, until: float) -> None:
        """Write until a moment of the monotonic clock, and on until a write succeeds."""
        idle, ballast = threading.Event(), os.urandom(VALUE_BYTES)
        answered = time.monotonic()
        while answered < until and self.longest_gap <= LONGEST_GAP:
            number, began = self.outcomes.total(), time.monotonic()
            key = f"{self.host.name}-{number % self._keys}"
            try:
                self.values.set(key, [number, ballast])
            except (RaftError, TimeoutError) as error:
                outcome = type(error).__name__
            else:
                outcome, self.latest[key] = "acknowledged", number
            self.outcomes[outcome] += 1
            self.longest_gap = max(self.longest_gap, time.monotonic() - answered)
            if outcome == "acknowledged":
                answered = time.monotonic()
            idle.wait(began + self._pause - time.monotonic())


@contextmanager
def small_disk(folder: Path, size: int) -> Iterator[None]:
    """Have a file system of so many bytes at a new folder."""
    folder.mkdir()
    options = f"size={size},mode=700"
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", folder], check=True)


def violations(writers: list[Writer]) -> list[str]:
    """Return what is wrong at the end."""
    found = []
    for writer in writers:
        host = writer.host
        if host.process.poll() is not None:
            found.append(f"{host.name} has ended with status {host.process.returncode}")
        elif writer.longest_gap > LONGEST_GAP:
            found.append(f"{host.name} took no write for {writer.longest_gap:.0f} s")
            found.append(host.command("doctor"))
        else:
            found += [
                f"{host.name} lacks write {number} of {key}"
                for each in writers
                for key, number in each.latest.items()
                if writer.values.get(key, [-1])[0] < number
            ]
    return found


def run(folder: Path, seconds: float, room: int, rate: float, keys: int) -> list[str]:
    """Write so many bytes a second to disks of `room` bytes; print the figures."""
    with ExitStack() as stack:
        for name in ("n1", "n2", "n3"):
            stack.enter_context(small_disk(folder / name, room))
        hosts = start_hosts(folder)
        for host in hosts:
            stack.callback(host.kill)
        for host in hosts:
            Shared(host.address, timeout=WAIT_TIMEOUT).counter("started").add(1)
        writers = [Writer(host, keys, len(hosts) * VALUE_BYTES / rate) for host in hosts]
        until, least_free = time.monotonic() + seconds, room
        threads = [threading.Thread(target=each.run, args=[until], daemon=True) for each in writers]
        for thread in threads:
            thread.start()
        for thread in threads:
            while thread.is_alive():
                free = [shutil.disk_usage(folder / host.name).free for host in hosts]
                least_free = min(least_free, *free)
                thread.join(LOOK_SECONDS)
        outcomes = sum((writer.outcomes for writer in writers), Counter[str]())
        logs = "".join(host.log.read_text() for host in hosts)
        print(
            *(f"{name}={count}" for name, count in sorted(outcomes.items())),
            f"written={outcomes['acknowledged'] * VALUE_BYTES // MIB}MiB",
            f"longest-gap={max(writer.longest_gap for writer in writers):.1f}s",
            f"least-free={least_free / MIB:.1f}MiB",
            *(f"{name}={logs.count(text)}" for name, text in EVENTS.items()),
        )
        return violations(writers)


def main() -> int:
    """Run as the command line says."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--room", type=int, default=96, help="MiB that each disk has")
    parser.add_argument("--rate", type=float, default=4.0, help="MiB that are written in a second")
    parser.add_argument("--keys", type=int, default=2, help="of each host, with half a MiB each")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("only root can mount the small disks")
    folder = Path(tempfile.mkdtemp(prefix="full-disks-"))
    try:
        seconds = options.minutes * 60
        found = run(folder, seconds, options.room * MIB, options.rate * MIB, options.keys)
    except (RaftError, TimeoutError) as error:
        found = [f"a node does not answer: {error!r}"]
    for text in found:
        print(f"VIOLATION {text}")
    print(f"violations={len(found)}")
    if found:
        print(f"logs: {folder}")
        return 1
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
