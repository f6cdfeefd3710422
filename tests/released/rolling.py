"""Roll a running cluster from a released state to this checkout and back, under constant writes.

    python -m tests.released.rolling 2236290 --tls --rounds 10

Three servers are replaced one after the other. Meanwhile both versions lead, and each adds a new
server of the other, which gets a snapshot. To go back, a server leaves, loses its folder, and joins
again: an older version need not be able to read what a later one has stored.

Prints the figures of the run. Ends with 1 if an acknowledged write is missing on a server, if one
counts twice, or if the client had to wait too long.
"""

from __future__ import annotations

import argparse
import json
import shutil
import socket
import sys
import tempfile
import threading
import time
from contextlib import redirect_stdout, suppress
from io import StringIO
from pathlib import Path

from examples.ports import free_address
from raft.cli import certificates
from tests.released.nodes import ROOT, unpack_sources
from tests.released.shop import wait_until
from tests.support.hosts import Host

WAIT_TIMEOUT = 30.0  # seconds for each request

# Seconds that the client may wait for a write. cef9055 stops a leader without a successor: then the
# others begin an election after one to two seconds, and again as long after one that nobody won.
# The longest measured, on two busy cores, was 2.3 s. Three elections in a row are not bad luck.
LONGEST_GAP = 6.0


class RefusedError(Exception):
    """A server answered with an error."""


class Member(Host):
    """A process with one server, of either version."""

    def __init__(self, name: str, sources: Path, cluster: Cluster) -> None:
        arguments = [name, name, json.dumps(cluster.addresses), cluster.certificates]
        command = ["-m", "tests.released.member", *arguments]
        super().__init__(cluster.temp, name, command=command, sources=sources)

    def ask(self, *request: object) -> object:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(WAIT_TIMEOUT)
            connection.connect(f"{self.folder / self.name}.socket")
            connection.sendall(json.dumps(request).encode() + b"\n")
            with connection.makefile() as answers:
                result, answer = json.loads(answers.readline() or '["gone", ""]')
        if result != "ok":
            raise RefusedError(f"{self.name}: {' '.join(map(str, request))}: {result}: {answer}")
        return answer


class Client(threading.Thread):
    """Writes one number after the other to whoever leads, and each only once."""

    def __init__(self, members: dict[str, Member]) -> None:
        super().__init__()
        self.members = members
        self.acknowledged: list[int] = []
        self.longest_gap = 0.0
        self.is_done = threading.Event()

    def run(self) -> None:
        number, leader, last = 0, "n1", time.monotonic()
        while not self.is_done.is_set():
            number += 1
            try:
                self.members[leader].ask("write", number)
            except RefusedError, OSError, KeyError:
                # It may be applied or not. The next write is another one, at the next server.
                leader = next((name for name in sorted(self.members) if name > leader), "n1")
                self.is_done.wait(0.01)
                continue
            now = time.monotonic()
            self.longest_gap = max(self.longest_gap, now - last)
            self.acknowledged.append(number)
            last = now


class Cluster:
    """Servers n1 to n3 with a client, and what an operator does with them."""

    def __init__(self, temp: Path, old: Path, *, tls: bool) -> None:
        self.temp, self.old = temp, old
        self.addresses = {f"n{i}": free_address() for i in range(1, 5)}
        self.certificates = ""
        if tls:
            self.certificates = str(temp / "authority")
            with redirect_stdout(StringIO()):
                certificates.main(["create", self.certificates])
                certificates.main(["issue", self.certificates, *self.addresses])
        self.members: dict[str, Member] = {}
        self.client = Client(self.members)

    def start(self, name: str, sources: Path) -> None:
        """Start a server, and wait until it answers."""
        member = self.members[name] = Member(name, sources, self)
        if (found := member.wait_for(lambda: member.ask("sources"), "its start")) != str(sources):
            raise RuntimeError(f"{name} runs with {found}, not with {sources}")

    def stop(self, name: str) -> None:
        self.members.pop(name).stop()

    def leader(self) -> Member:
        def find() -> Member | None:
            for member in self.members.values():
                if member.ask("state")["state"] == "Leader":
                    return member
            return None

        return wait_until(find, "a leader")

    def by_leader(self, *request: object) -> None:
        """Ask the leader, and the next one if it loses its leadership meanwhile."""

        def ask() -> bool:
            try:
                self.leader().ask(*request)
            except RefusedError as error:
                if "NoSuchServerError" in str(error):
                    return True  # the leader before has removed it, but could not say so
                if "Leader" not in str(error):
                    raise
                return False
            return True

        wait_until(ask, " ".join(map(str, request)))

    def hand_over(self, name: str) -> None:
        def leads() -> bool:
            leader = self.leader()
            if leader.name != name:
                with suppress(RefusedError):  # then the next turn asks again
                    leader.ask("transfer", name, self.addresses[name])
            return leader.name == name

        wait_until(leads, f"{name} as the leader")

    def wait_for_writes(self) -> None:
        """Wait until the client has written some more, to the servers as they are now."""
        enough = len(self.client.acknowledged) + 100
        wait_until(lambda: len(self.client.acknowledged) >= enough, "a hundred writes")

    def wait_until_current(self, name: str) -> None:
        """Wait until a server has applied all that the leader had when this began."""
        target = int(self.leader().ask("state")["last_log_index"])
        wait_until(
            lambda: int(self.members[name].ask("state")["applied_index"]) >= target,
            f"{name} with entry {target}",
        )

    def replace(self, name: str, sources: Path) -> None:
        """Start a server again over its folder, with other sources. The others elect a leader."""
        self.hand_over(name)
        self.wait_for_writes()
        self.stop(name)
        self.start(name, sources)
        self.wait_until_current(name)

    def add(self, name: str, sources: Path) -> None:
        """Add a server without data. It needs a snapshot, as the log is short after one."""
        self.wait_for_writes()
        self.leader().ask("snapshot")
        self.start(name, sources)
        self.by_leader("add", name, self.addresses[name])
        self.wait_until_current(name)
        if self.members[name].ask("state")["last_snapshot_index"] == "0":
            raise RuntimeError(f"{name} has joined without a snapshot")

    def remove(self, name: str) -> None:
        """Remove a server, which hands leadership over first, with its data."""
        if self.leader().name == name:
            self.hand_over(next(other for other in self.members if other != name))
        self.by_leader("remove", name)
        self.stop(name)
        shutil.rmtree(self.temp / name)

    def roll(self) -> None:
        """Go to this checkout, and back."""
        self.replace("n1", ROOT)
        self.hand_over("n2")
        self.add("n4", ROOT)  # by an old leader
        self.remove("n4")
        self.hand_over("n1")
        self.wait_for_writes()  # from a new leader to old followers
        self.replace("n2", ROOT)
        self.replace("n3", ROOT)
        for name in ("n1", "n2", "n3"):
            self.remove(name)
            self.add(name, self.old)  # n1 and n2 by a new leader


def roll(archive: Path, *, tls: bool = False, rounds: int = 1) -> tuple[str, list[str]]:
    """Return the figures of a run in a sentence, and what is wrong with them."""
    with tempfile.TemporaryDirectory() as base:
        temp = Path(base)
        cluster = Cluster(temp, unpack_sources(archive, temp), tls=tls)
        client = cluster.client
        try:
            for name in ("n1", "n2", "n3"):
                cluster.start(name, cluster.old)
            servers = {name: cluster.addresses[name] for name in cluster.members}
            cluster.members["n1"].ask("bootstrap", servers)
            cluster.leader()
            client.start()
            for _ in range(rounds):
                cluster.roll()
            client.is_done.set()
            client.join()
            for name in servers:
                cluster.wait_until_current(name)
            found = {name: member.ask("numbers") for name, member in cluster.members.items()}
        finally:
            client.is_done.set()
            for name in list(cluster.members):
                cluster.stop(name)
    return judge(client, found)


def judge(client: Client, found: dict[str, list[int]]) -> tuple[str, list[str]]:
    acknowledged = set(client.acknowledged)
    everywhere = acknowledged.intersection(*found.values())
    gap = client.longest_gap
    wrong = []
    if lost := sorted(acknowledged - everywhere):
        wrong.append(f"{len(lost)} acknowledged writes are missing: {lost[:10]}")
    for name, numbers in found.items():
        if twice := len(numbers) - len(set(numbers)):
            wrong.append(f"{name} has {twice} writes twice")
    if gap > LONGEST_GAP:
        wrong.append(f"the client waited {gap:.1f} s for a write, longer than {LONGEST_GAP} s")
    return (
        f"{len(acknowledged)} writes acknowledged, {len(everywhere)} of them on every server,"
        f" longest gap {gap:.1f} s",
        wrong,
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("released", help="a folder of tests/released, such as 2236290")
    parser.add_argument("--tls", action="store_true", help="over TLS instead of TCP")
    parser.add_argument("--rounds", type=int, default=1, help="how often there and back")
    options = parser.parse_args()
    archive = Path(__file__).with_name(options.released) / "sources.tar.xz"
    figures, wrong = roll(archive, tls=options.tls, rounds=options.rounds)
    print(f"{options.released} over {'TLS' if options.tls else 'TCP'}: {figures}")
    for why in wrong:
        print(f"BREAK {why}")
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
