"""Deploy a changed state machine on a cluster of 8be7f14, host by host and back, under writes.

    python -m tests.released.deployment

Three voters and a read replica run `raft serve`, each with the sources and the program that a step
gives it. Ends with 1 if states differ, if a write is lost or counts twice, or if the rules change
before the last voter has them.
"""

from __future__ import annotations

import json
import os
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import raft
from examples.ports import free_address
from raft.client import RaftClient
from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raft.shared import Shared, SharedMachine
from tests.released.nodes import ROOT, unpack_sources
from tests.support.hosts import WAIT_TIMEOUT, Host, read_members

VOTERS, REPLICA = ("n1", "n2", "n3"), "n4"


class Shop:
    """Counts what was bought, by the rules that each command was applied with."""

    rules = 0

    def __init__(self) -> None:
        self.sold = [0, 0]

    def apply(self, log: raft.Log) -> int:
        assert log.data == b"buy"
        self.sold[self.rules] += 1
        return self.rules

    def query(self, _: bytes) -> list[int]:
        return self.sold

    def snapshot(self) -> bytes:
        return json.dumps(self.sold).encode()

    def restore(self, reader: Any) -> None:
        self.sold = json.loads(reader.read())


def make_node() -> raft.Raft:
    """Start the node of a host; for `raft serve`, with `raft` of either version."""
    name, program = os.environ["HOST"], os.environ["PROGRAM"]
    shop = Shop()
    if program == "changed":

        class Changed(Shop, raft.VersionedFSM):
            version = 1

            def use_version(self, version: int) -> None:
                self.rules = version

        shop = Changed()
    machine = ExactlyOnce(shop) if program == "without parts" else SharedMachine(shop)
    return open_node(f"data/{name}", machine, name, read_members())


class Hosts:
    """Their services, in a folder."""

    def __init__(self, folder: Path, released: Path) -> None:
        self.folder, self.then = folder, released
        self.members = {name: free_address() for name in (*VOTERS, REPLICA)}
        self.services: dict[str, Host] = {}
        self.clients = {name: RaftClient(f"unix://{folder}/{name}.sock") for name in self.members}
        self.sold = [0, 0]  # as it was acknowledged

    def start(self, name: str, sources: Path, program: str = "as it was") -> None:
        """Replace the service of a host, and wait for nothing."""
        self.end(name)
        members = ",".join(f"{n}={at}" for n, at in self.members.items() if n in (*VOTERS, name))
        factory = "tests.released.deployment:make_node"
        self.services[name] = Host(
            self.folder, name, members, factory, sources=sources, PROGRAM=program
        )

    def deploy(self, name: str, sources: Path, program: str = "as it was") -> None:
        self.start(name, sources, program)
        self.state(name)

    def end(self, name: str) -> None:
        if service := self.services.pop(name, None):
            service.stop()

    def state(self, name: str) -> list[int]:
        """Return what a host has, with all that was acknowledged before."""
        return self.services[name].until(lambda client: client.query(b"", 2.0), "a query")

    def says(self, name: str, text: str) -> None:
        self.services[name].until(lambda client: text in " ".join(client.explain()), repr(text))

    def has_ended(self, name: str) -> None:
        assert self.services[name].wait(), f"{name} goes on, and would differ"

    def buy(self, name: str) -> int:
        rules = self.clients[name].call(b"buy", WAIT_TIMEOUT)
        self.sold[rules] += 1
        return rules

    @contextmanager
    def under_writes(self, *names: str) -> Iterator[None]:
        """Write on these hosts meanwhile; then each must have just what was acknowledged."""
        is_over, answers = threading.Event(), []

        def write(name: str) -> None:
            while not is_over.wait(0.01):
                answers.append(self.clients[name].call(b"buy", WAIT_TIMEOUT))

        threads = [threading.Thread(target=write, args=(name,)) for name in names]
        for thread in threads:
            thread.start()
        try:
            yield
            assert all(thread.is_alive() for thread in threads), "a write has failed"
        finally:
            is_over.set()
            for thread in threads:
                thread.join()
        self.sold = [count + answers.count(rules) for rules, count in enumerate(self.sold)]
        self.agree(*names)

    def agree(self, *names: str) -> None:
        found = {name: self.state(name) for name in names}
        assert all(each == self.sold for each in found.values()), f"{found}, not {self.sold}"

    def invoice(self, name: str, timeout: float = WAIT_TIMEOUT) -> int:
        return Shared(self.clients[name], timeout=timeout).counter("invoice").add()


def change_rules(hosts: Hosts) -> None:
    for name in VOTERS:
        hosts.start(name, hosts.then)
    assert hosts.invoice("n1") == 1
    hosts.start(REPLICA, hosts.then)
    hosts.clients["n1"].add_nonvoter(REPLICA, hosts.members[REPLICA], timeout=WAIT_TIMEOUT)
    hosts.buy("n1")
    hosts.clients["n1"].save_backup(f"{hosts.folder}/before.raft")
    before = list(hosts.sold)

    with hosts.under_writes(*VOTERS):
        hosts.deploy("n1", ROOT, "changed")
        hosts.deploy("n2", ROOT, "changed")
        assert hosts.invoice("n2") == 2
        hosts.clients["n1"].snapshot()
        hosts.deploy("n1", hosts.then)
        hosts.deploy("n1", ROOT, "changed")
    assert not hosts.sold[1], "the rules have changed before the last voter had them"
    hosts.agree(REPLICA)

    with hosts.under_writes(*VOTERS):
        hosts.deploy("n3", ROOT, "changed")
        hosts.services["n3"].wait_for(lambda: hosts.state("n3")[1], "the new rules")
    hosts.has_ended(REPLICA)
    hosts.deploy(REPLICA, ROOT, "changed")
    hosts.agree(REPLICA)
    hosts.end(REPLICA)

    with hosts.under_writes("n2", "n3"):  # n1 goes back too late
        hosts.start("n1", hosts.then)
        hosts.has_ended("n1")
        hosts.start("n1", ROOT)
        hosts.says("n1", "too old")
        hosts.deploy("n1", ROOT, "changed")
    hosts.agree("n1")
    print(f"8be7f14/deployment: {hosts.sold} writes by the old and the new rules, each once")

    hosts.start("n1", hosts.then)  # all go back
    hosts.has_ended("n1")
    hosts.state("n2")
    hosts.clients["n2"].restore_backup(f"{hosts.folder}/before.raft")
    hosts.sold = before
    hosts.start("n1", ROOT)
    for name in VOTERS:
        hosts.state(name)
        hosts.deploy(name, hosts.then)
    assert (hosts.buy("n3"), hosts.invoice("n3")) == (0, 2)
    hosts.agree(*VOTERS)


def bring_in_parts(hosts: Hosts) -> None:
    for name in VOTERS:
        hosts.start(name, hosts.then, "without parts")
    with hosts.under_writes(*VOTERS):
        for name in VOTERS[:-1]:
            hosts.deploy(name, ROOT)
            with suppress(TimeoutError):
                raise AssertionError(f"{name} got invoice {hosts.invoice(name, 0.5)} too early")
        hosts.deploy(VOTERS[-1], ROOT)
    assert [hosts.invoice(name) for name in VOTERS] == [1, 2, 3]


def deploy_all(archive: Path) -> None:
    """Raise `AssertionError` if a deployment does not go as docs/upgrading.md says."""
    for steps in (change_rules, bring_in_parts):
        with tempfile.TemporaryDirectory() as base:
            hosts = Hosts(Path(base), unpack_sources(archive, Path(base)))
            try:
                steps(hosts)
            finally:
                for name, client in hosts.clients.items():
                    client.close()
                    hosts.end(name)


if __name__ == "__main__":
    deploy_all(Path(__file__).with_name("8be7f14") / "sources.tar.xz")
