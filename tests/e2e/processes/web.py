"""Load-test a web application on three hosts during node kills and rolling restarts.

    python -m tests.e2e.processes.web --seconds 60

Each host runs a node in its own process, and gunicorn with two workers of four threads each.
Clients increment a counter over HTTP. A client that gets no response retries on the next host with
the same `Idempotency-Key`.
"""

import argparse
import http.client
import signal
import tempfile
import threading
import time
import uuid
from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from examples.hosts import Host, three_hosts
from raft.client import RaftClient
from tests.support.hosts import WAIT_TIMEOUT, wait_for

CLIENTS = 8
CALL_TIMEOUT = 9.9  # seconds: by then `RaftClient.call` gives up, and never sooner
WEB = "gunicorn --bind={http} --workers=2 --threads=4 examples.flask_app.app:app"


@dataclass
class Load:
    """What clients saw."""

    waits: list[tuple[float, float]] = field(default_factory=list)  # when it ended, how long
    refused: int = 0  # after `CALL_TIMEOUT`: a node was down for longer than a request waits
    failures: Counter[str] = field(default_factory=Counter)  # answers that a client should not get
    tries_elsewhere: int = 0  # a web server was down
    phases: dict[str, tuple[float, float]] = field(default_factory=dict)

    def longest_gap(self, phase: str) -> float:
        """Return the longest time without a write in a phase, in seconds."""
        begin, end = self.phases[phase]
        ends = sorted(at for at, _ in self.waits if begin <= at <= end)
        return max(after - before for before, after in pairwise([begin, *ends, end]))

    def report(self) -> str:
        """Return all figures."""
        waits = sorted(wait for _, wait in self.waits)
        seconds = max(at for at, _ in self.waits) - min(at for at, _ in self.waits)
        gaps = ", ".join(f"{name} {self.longest_gap(name):.2f} s" for name in self.phases)
        middle, slow = (waits[len(waits) * part // 100] * 1e3 for part in (50, 99))
        return (
            f"{len(waits)} writes, {len(waits) / seconds:.0f} a second,"
            f" p50 {middle:.1f} ms, p99 {slow:.0f} ms,"
            f" refused {self.refused}, failed {dict(self.failures)},"
            f" tried elsewhere {self.tries_elsewhere};"
            f" longest gap: {gaps}"
        )


def post(address: str, key: str) -> tuple[int, str]:
    """Count one up; return the status and the text of the answer."""
    connection = http.client.HTTPConnection(address, timeout=WAIT_TIMEOUT)
    try:
        connection.request("POST", "/count", headers={"Idempotency-Key": key})
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def client(load: Load, hosts: list[Host], first: int, is_over: threading.Event) -> None:
    """Count up until it is over."""
    while not is_over.is_set():
        key, began, at = uuid.uuid4().hex, time.monotonic(), first
        while True:
            asked = time.monotonic()
            try:
                status, text = post(hosts[at % len(hosts)].http, key)
            except OSError, http.client.HTTPException:
                load.tries_elsewhere += 1
                at += 1
                time.sleep(0.01)
                continue
            if status == 200:
                break
            # 504 where the node was killed with the request in it: the key lets it count once.
            if status in (503, 504) and time.monotonic() - asked >= CALL_TIMEOUT:
                load.refused += 1
            else:
                load.failures[f"{status} {text.strip()}"] += 1
            at += 1
        now = time.monotonic()
        load.waits.append((now, now - began))


def roll(host: Host) -> None:
    """Restart the node of a host, as for a new version. Its web server waits for it."""
    host.node.send_signal(signal.SIGTERM)
    host.node.wait(WAIT_TIMEOUT)
    host.start_node()


def leader(hosts: list[Host]) -> Host:
    """Return the host whose node leads."""
    with RaftClient(hosts[0].socket) as node:
        node.query(b"", WAIT_TIMEOUT)  # that node may still be starting after the previous kill
        name = wait_for(lambda: node.leader_with_id()[1], "a leader")
    return next(host for host in hosts if host.name == name)


def play(folder: Path, seconds: float, program: str = "examples.board:Board") -> tuple[Load, int]:
    """Run hosts and clients; return what they saw, and the count at the end."""
    load, is_over = Load(), threading.Event()
    with three_hosts(folder, *WEB.split(), node=program) as hosts:
        for host in hosts:
            with RaftClient(host.socket) as node:
                node.query(b"", WAIT_TIMEOUT)
        clients = [
            threading.Thread(target=client, args=(load, hosts, n, is_over), daemon=True)
            for n in range(CLIENTS)
        ]
        for each in clients:
            each.start()
        try:
            phase = seconds / 4
            for name in ("quiet", "kill 1", "kill 2", "roll"):
                began = time.monotonic()
                if name.startswith("kill"):
                    lost = leader(hosts)
                    lost.node.kill()
                    lost.node.wait()
                    time.sleep(phase / 2)
                    lost.start_node()
                elif name == "roll":
                    for host in hosts:
                        roll(host)
                        time.sleep(phase / 4)
                time.sleep(max(0.0, began + phase - time.monotonic()))
                load.phases[name] = (began, time.monotonic())
        finally:
            is_over.set()
            for each in clients:
                each.join(WAIT_TIMEOUT)
        with RaftClient(hosts[0].socket) as node:
            return load, node.query(b"", WAIT_TIMEOUT)["count"]


def main() -> None:
    """Print the figures of one run."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--quick", action="store_true", help="with timeouts of 0.2 s")
    options = parser.parse_args()
    program = "tests.e2e.processes.quick:make_node" if options.quick else "examples.board:Board"
    with tempfile.TemporaryDirectory() as folder:
        load, count = play(Path(folder), options.seconds, program)
    print(load.report())
    print(f"counted {count}, acknowledged {len(load.waits)}")


if __name__ == "__main__":
    main()
