"""Check that a cluster of this checkout and a release evicts the same client sessions.

`ExactlyOnce` keeps 64 sessions for each server, and `SharedMachine` 1,024. A client whose session
was evicted sends its command again, so the log has it twice. A server that applies another limit
than the client's own server therefore doubles or loses a write.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO

import raft
from examples.ports import free_address
from raft.client import RaftClient
from raft.folder import open_node
from raft.sessions import ExactlyOnce
from raft.shared import SharedMachine
from tests.released.nodes import FAST, ROOT
from tests.released.shop import TIMEOUT
from tests.support.hosts import Host, read_members

WRAPPERS = {"ExactlyOnce": ExactlyOnce, "SharedMachine": SharedMachine}
ONCE, SHARED = WRAPPERS


class Sales:
    """Adds up the numbers in its commands."""

    sold = 0

    def apply(self, log: raft.Log) -> None:
        self.sold += int(log.data)

    def query(self, _: bytes) -> int:
        return self.sold

    def snapshot(self) -> bytes:
        return b"%d" % self.sold

    def restore(self, reader: BinaryIO) -> None:
        self.sold = int(reader.read())


def make_node() -> raft.Raft:
    """Start the node of a host; for `raft serve`, with `raft` of either version."""
    name, machine = os.environ["HOST"], WRAPPERS[os.environ["WRAPPER"]](Sales())
    return open_node(name, machine, name, read_members(), config=raft.Config(name, **FAST))


def sell_after_eviction(address: str) -> None:
    """Sell 100 through a session that was idle while 64 other sessions were opened."""
    with RaftClient(address) as worker:
        worker.call(b"0", TIMEOUT)
        for _ in range(64):
            with RaftClient(address) as job:
                job.call(b"0", TIMEOUT)
        worker.call(b"100", TIMEOUT)


class Servers:
    """Servers in processes of their own, each with its own sources and wrapper."""

    def __init__(self, stack: ExitStack, count: int) -> None:
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._members = ",".join(f"n{i + 1}={free_address()}" for i in range(count))
        self._hosts: dict[str, Host] = {}
        stack.callback(lambda: [host.kill() for host in self._hosts.values()])

    def start(self, **programs: tuple[Path, str]) -> None:
        """Start or restart the named servers."""
        for name in programs.keys() & self._hosts.keys():
            self._hosts[name].stop()
        for name, (sources, wrapper) in programs.items():
            self._hosts[name] = Host(
                self.folder, name, self._members, __name__, sources=sources, WRAPPER=wrapper
            )

    def wipe(self, name: str) -> None:
        self._hosts[name].stop()
        shutil.rmtree(self.folder / name)

    def lead(self, name: str) -> None:
        """Return once the named one of two servers leads."""

        def leads(client: RaftClient) -> bool:
            _, leader = client.leader_with_id()
            if leader and leader != name:
                with RaftClient(self._hosts[leader].address) as other:
                    other.leadership_transfer()
            return leader == name

        self._hosts[name].until(leads, "its leadership")

    def demote(self, name: str, *, leader: str) -> None:
        """Return once the named one of two servers is a non-voter, so that only `leader` leads."""

        def is_demoted(client: RaftClient) -> bool:
            self.lead(leader)
            client.demote_voter(name)
            return True

        self._hosts[leader].until(is_demoted, f"the demotion of {name}")

    def snapshot(self, name: str) -> None:
        with RaftClient(self._hosts[name].address) as client:
            client.snapshot()

    def sell_after_eviction(self, name: str) -> None:
        sell_after_eviction(self._hosts[name].address)

    def total(self, name: str) -> int | str:
        """Return a server's sales, or its output if it has halted."""
        host = self._hosts[name]

        def read(client: RaftClient) -> list[int | str]:
            return [client.query(b"", 0.5) if host.process.poll() is None else host.output()]

        return host.until(read, "a query")[0]

    def expect(self, total: int, when: str) -> Iterator[str]:
        for name in self._hosts:
            if (found := self.total(name)) != total:
                yield f"{when}: {name} has {found!r}, not {total}"


def mix_releases(old: Path, wrapper: str) -> Iterator[str]:
    """Write through both releases under leaders of both. Then swap the releases, twice."""
    then, now = (old, wrapper), (ROOT, wrapper)
    with ExitStack() as stack:
        servers = Servers(stack, 2)
        servers.start(n1=then, n2=now)
        for leader in ("n1", "n2"):
            servers.lead(leader)
            servers.sell_after_eviction("n1")
            servers.sell_after_eviction("n2")
        yield from servers.expect(400, f"{wrapper} in a mixed cluster")
        servers.start(n1=now, n2=then)
        yield from servers.expect(400, f"{wrapper} after a replay by the other release")
        servers.snapshot("n1")
        servers.snapshot("n2")
        servers.start(n1=then, n2=now)
        servers.sell_after_eviction("n2")
        yield from servers.expect(500, f"{wrapper} from the other release's snapshot")


def mix_wrappers(old: Path) -> Iterator[str]:
    """An upgraded leader keeps to the limit of a server that cannot read it from the log.

    The old server must not win an election after a stall. Its entries would state no limit, and
    docs/upgrading.md forbids different wrappers on such a log.
    """
    with ExitStack() as stack:
        servers = Servers(stack, 2)
        servers.start(n1=(old, ONCE), n2=(ROOT, SHARED))
        servers.demote("n1", leader="n2")
        servers.sell_after_eviction("n1")
        servers.sell_after_eviction("n2")
        yield from servers.expect(200, f"an old {ONCE} beside a new {SHARED}")


def change_wrapper(old: Path, first: str, second: str) -> Iterator[str]:
    """A server refuses the release's log under another wrapper, until it has a snapshot."""
    with ExitStack() as stack:
        servers = Servers(stack, 1)
        servers.start(n1=(old, first))
        servers.sell_after_eviction("n1")
        for _ in range(2):  # the first attempt must not erase the evidence
            servers.start(n1=(ROOT, second))
            if f"Start this server with {first}" not in str(found := servers.total("n1")):
                yield f"{second} replays the log of an old {first}, and has {found!r}"
        servers.start(n1=(ROOT, first))
        yield from servers.expect(100, f"back at {first}")
        servers.snapshot("n1")
        servers.start(n1=(ROOT, second))
        servers.sell_after_eviction("n1")
        yield from servers.expect(200, f"{second} after a snapshot")


def rebuild_with_other_wrapper(old: Path) -> Iterator[str]:
    """A server without a history of its own learns from the log which limit the release had."""
    with ExitStack() as stack:
        servers = Servers(stack, 3)
        servers.start(n1=(old, ONCE), n2=(old, ONCE), n3=(old, ONCE))
        servers.sell_after_eviction("n1")
        servers.start(n1=(ROOT, ONCE), n2=(ROOT, ONCE), n3=(ROOT, ONCE))
        servers.sell_after_eviction("n1")
        servers.wipe("n3")
        servers.start(n3=(ROOT, SHARED))
        if "trailing_logs" not in str(found := servers.total("n3")):
            yield f"a rebuilt {SHARED} replays the log of an old {ONCE}, and has {found!r}"


def check(old: Path) -> list[str]:
    """Return what goes wrong beside the released sources `old`."""
    return [
        *mix_releases(old, ONCE),
        *mix_releases(old, SHARED),
        *mix_wrappers(old),
        *change_wrapper(old, ONCE, SHARED),
        *rebuild_with_other_wrapper(old),
    ]
