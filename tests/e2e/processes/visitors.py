"""Check the responses of web applications that use `raft.shared` during node kills and a restore.

    pip install fastapi uvicorn
    python -m tests.e2e.processes.visitors --seconds 60

Three hosts run one node each. The first also runs a Flask application under `gunicorn --preload`
with two forked workers, and the second runs the FastAPI equivalent. Nodes are killed in turn and
restarted a second later, while a flag keeps changing. Finally, a backup is taken and restored.

Exit status: 1 if, before the restore, a request failed or two requests got the same counter value.
A restore rolls back operations in progress, so errors during the restore are only printed.
"""

import argparse
import http.client
import json
import re
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from examples.ports import free_address
from raft.client import RaftClient
from raft.shared import Shared
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host, start_hosts

VISITORS = 4  # of each application, at a time
SERVERS = {
    "flask": (
        "gunicorn --preload --workers=2 --threads=4 --bind={} tests.e2e.processes.shop_flask:app"
    ),
    "fastapi": "uvicorn --host=127.0.0.1 --port={} tests.e2e.processes.shop_fastapi:app",
}


class Visitors:
    """Some threads that ask for one page again and again."""

    def __init__(self, name: str, address: str, log: Path) -> None:
        self.name, self.address, self._log = name, address, log
        self.counts: list[int] = []
        self.waits: list[float] = []
        self.flags: list[float] = []  # seconds that a change was late
        self.errors: list[str] = []
        self.changes: dict[int, float] = {}  # of the flag
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=self._run) for _ in range(VISITORS)]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._is_over.set()
        for thread in self._threads:
            thread.join()

    def ask(self) -> dict[str, object]:
        connection = http.client.HTTPConnection(self.address, timeout=WAIT_TIMEOUT)
        try:
            connection.request("POST", "/")
            answer = connection.getresponse()
            text = answer.read().decode()
            if answer.status != 200:
                raise OSError(f"{answer.status} {text[:200]}")
            return dict(json.loads(text))
        finally:
            connection.close()

    def report(self, trouble: str) -> bool:
        """Print what visitors saw since the last report; tell whether any of it is wrong."""
        counts, waits, flags, errors = self.counts, sorted(self.waits), self.flags, self.errors
        self.counts, self.waits, self.flags, self.errors = [], [], [], []
        doubled = len(counts) - len(set(counts))
        print(
            f"{self.name}, {trouble}: {len(waits)} pages, {len(errors)} errors, {doubled} numbers"
            f" twice; slowest answer {waits[-1]:.2f} s, half within"
            f" {1000 * waits[len(waits) // 2]:.0f} ms; a flag was late by {max(flags):.2f} s"
        )
        if errors:
            causes = re.findall(r"\braft\.[\w.]+Error: .*", self._log.read_text())
            print("  ", *dict.fromkeys([*errors[:20], *causes[-20:]]), sep="\n   ")
        return bool(doubled or errors)

    def _run(self) -> None:
        while not self._is_over.is_set():
            began = time.monotonic()
            try:
                page = self.ask()
            except OSError as error:
                self.errors.append(str(error))
                continue
            self.waits.append(time.monotonic() - began)
            self.counts.append(int(str(page["count"])))
            later = [at for number, at in self.changes.items() if number > int(str(page["flag"]))]
            self.flags.append(max(0.0, began - min(later, default=began)))


def start(host: Host, name: str) -> tuple[subprocess.Popen[bytes], Visitors]:
    """Start an application, and wait until it answers."""
    address = free_address()
    place = address if name == "flask" else address.rpartition(":")[2]
    program, *arguments = SERVERS[name].format(place).split()
    with (host.folder / f"{name}.log").open("wb") as log:
        server = subprocess.Popen(
            [Path(sys.executable).parent / program, *arguments],
            env=host.environment,
            cwd=ROOT,
            stdout=log,
            stderr=log,
        )
    visitors, until = Visitors(name, address, Path(log.name)), time.monotonic() + WAIT_TIMEOUT
    while time.monotonic() < until:
        try:
            visitors.ask()
            return server, visitors
        except OSError:
            time.sleep(0.2)
    raise TimeoutError((host.folder / f"{name}.log").read_text()[-2000:])


def trouble(hosts: list[Host], applications: list[Visitors], seconds: float) -> int:
    """Kill nodes, and change a flag all along; return how often a node was killed."""
    flags = Shared(hosts[2].address, timeout=WAIT_TIMEOUT).dict("flags")
    until, kills, number = time.monotonic() + seconds, 0, 0
    while time.monotonic() < until:
        host = hosts[kills % 3]
        host.kill()
        time.sleep(1)
        host.start()
        kills += 1
        for _ in range(6):
            number += 1
            flags.set("number", number)
            for each in applications:
                each.changes[number] = time.monotonic()
            time.sleep(0.5)
    return kills


def restore(host: Host, applications: list[Visitors]) -> None:
    """Go back by a second; then the flag changes once more, and must reach the workers."""
    number = max(applications[0].changes) + 1
    with RaftClient(host.address) as client:
        client.save_backup(f"{host.folder}/backup.raft")
        time.sleep(1)
        client.restore_backup(f"{host.folder}/backup.raft")
        Shared(client, timeout=WAIT_TIMEOUT).dict("flags").set("number", number)
    for each in applications:
        each.changes[number] = time.monotonic()
    time.sleep(8)  # a lock that the backup has is free after its ttl


def main() -> int:
    """Run it, and print what visitors saw."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=60)
    seconds = parser.parse_args().seconds
    with tempfile.TemporaryDirectory() as folder:
        hosts = start_hosts(Path(folder))
        servers: list[subprocess.Popen[bytes]] = []
        try:
            Shared(hosts[0].address, timeout=WAIT_TIMEOUT).dict("flags").set("number", 0)
            applications = []
            for host, name in zip(hosts, SERVERS, strict=False):
                server, visitors = start(host, name)
                servers.append(server)
                applications.append(visitors)
            for each in applications:
                each.start()
            kills = trouble(hosts, applications, seconds)
            is_wrong = sum(each.report(f"{kills} kills") for each in applications) > 0
            restore(hosts[2], applications)
            for each in applications:
                each.stop()
                each.report("a restore")
        finally:
            for server in servers:
                server.terminate()
                server.wait(WAIT_TIMEOUT)
            for host in hosts:
                host.kill()
    return int(is_wrong)


if __name__ == "__main__":
    sys.exit(main())
