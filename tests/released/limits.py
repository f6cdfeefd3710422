"""Check that a cluster of this checkout and a release evicts the same client sessions.

`ExactlyOnce` keeps 64 sessions for each server, and `SharedMachine` 1,024. A client whose session
was evicted sends its command again, so the log has it twice. A server that applies another limit
than the client's own server therefore doubles or loses a write.
"""

from __future__ import annotations

import json
import logging
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO

import raft
from examples.kv.tour import free_address
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.sessions import ExactlyOnce
from raft.shared import SharedMachine
from tests.released.nodes import ROOT, running, spawn
from tests.released.shop import TIMEOUT, wait_until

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


def serve(folder: str, name: str, members: dict[str, str], wrapper: str) -> None:
    """Run a server, and answer each line of the input with a line of JSON."""
    logging.disable(logging.CRITICAL)
    machine = WRAPPERS[wrapper](Sales())
    how = {"by": "open_node"}
    with (
        running(Path(folder, name), how, machine, name, members) as node,
        Endpoint(node, f"unix://{folder}/{name}.sock"),
    ):

        def total() -> int | str:
            try:
                return int(node.query(b"", TIMEOUT))
            except (raft.RaftError, TimeoutError):
                wait_until(lambda: node.failure, "the node to halt")
                return str(node.failure)

        def lead() -> None:
            node.wait_for_leader(TIMEOUT)
            if node.state() is not raft.RaftState.LEADER:
                with RaftClient(f"unix://{folder}/{node.leader_with_id()[1]}.sock") as leader:
                    leader.leadership_transfer()
            wait_until(lambda: node.state() is raft.RaftState.LEADER, "the transfer")

        def snapshot() -> None:
            node.snapshot().result(TIMEOUT)

        actions = {each.__name__: each for each in (total, lead, snapshot)}
        print(flush=True)
        for line in sys.stdin:
            print(json.dumps(actions[line.strip()]()), flush=True)


class Servers:
    """Servers in processes of their own, each with its own sources and wrapper."""

    def __init__(self, stack: ExitStack, count: int) -> None:
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._members = {f"n{i + 1}": free_address() for i in range(count)}
        self._processes: dict[str, subprocess.Popen[str]] = {}
        stack.callback(lambda: [self._stop(name) for name in list(self._processes)])

    def start(self, **programs: tuple[Path, str]) -> None:
        """Start or restart the named servers."""
        for name, (sources, wrapper) in programs.items():
            self._stop(name)
            request = json.dumps([str(self.folder), name, self._members, wrapper])
            self._processes[name] = spawn(sources, "tests.released.limits", request)
        for name in programs:
            self._read(name)

    def _stop(self, name: str) -> None:
        if process := self._processes.pop(name, None):
            try:
                process.communicate("", TIMEOUT)
            finally:
                process.kill()

    def wipe(self, name: str) -> None:
        self._stop(name)
        shutil.rmtree(self.folder / name)

    def _read(self, name: str) -> str:
        process = self._processes[name]
        if line := process.stdout.readline():
            return str(line)
        raise RuntimeError(f"{name}: " + process.stderr.read().strip().rpartition("\n")[2])

    def ask(self, name: str, action: str) -> object:
        print(action, file=self._processes[name].stdin, flush=True)
        return json.loads(self._read(name))

    def sell_after_eviction(self, name: str) -> None:
        """Sell 100 through a session that was idle while 64 other sessions were opened."""
        address = f"unix://{self.folder}/{name}.sock"
        with RaftClient(address) as worker:
            worker.call(b"0", TIMEOUT)
            for _ in range(64):
                with RaftClient(address) as job:
                    job.call(b"0", TIMEOUT)
            worker.call(b"100", TIMEOUT)

    def expect(self, total: int, when: str) -> Iterator[str]:
        for name in self._processes:
            if (found := self.ask(name, "total")) != total:
                yield f"{when}: {name} has {found!r}, not {total}"


def mix_releases(old: Path, wrapper: str) -> Iterator[str]:
    """Write through both releases under leaders of both. Then swap the releases, twice."""
    then, now = (old, wrapper), (ROOT, wrapper)
    with ExitStack() as stack:
        servers = Servers(stack, 2)
        servers.start(n1=then, n2=now)
        for leader in ("n1", "n2"):
            servers.ask(leader, "lead")
            servers.sell_after_eviction("n1")
            servers.sell_after_eviction("n2")
        yield from servers.expect(400, f"{wrapper} in a mixed cluster")
        servers.start(n1=now, n2=then)
        yield from servers.expect(400, f"{wrapper} after a replay by the other release")
        servers.ask("n1", "snapshot")
        servers.ask("n2", "snapshot")
        servers.start(n1=then, n2=now)
        servers.sell_after_eviction("n2")
        yield from servers.expect(500, f"{wrapper} from the other release's snapshot")


def mix_wrappers(old: Path) -> Iterator[str]:
    """An upgraded leader keeps to the limit of a server that cannot read it from the log."""
    with ExitStack() as stack:
        servers = Servers(stack, 2)
        servers.start(n1=(old, ONCE), n2=(ROOT, SHARED))
        servers.ask("n2", "lead")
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
            if f"Start this server with {first}" not in str(found := servers.ask("n1", "total")):
                yield f"{second} replays the log of an old {first}, and has {found!r}"
        servers.start(n1=(ROOT, first))
        yield from servers.expect(100, f"back at {first}")
        servers.ask("n1", "snapshot")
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
        if "trailing_logs" not in str(found := servers.ask("n3", "total")):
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


if __name__ == "__main__":
    serve(*json.loads(sys.argv[1]))
