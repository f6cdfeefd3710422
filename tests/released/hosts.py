"""Replace the services of a running cluster by those of this checkout, while clients of both work.

    python -m tests.released.hosts 2236290 --back

Three hosts run `raft serve` with the released sources. On each, a client of then and one of now
count, each command once. If the released state has the shared parts, each also holds a lock. If it
has durable functions, each also starts runs and is a worker for the runs of all. The
services are replaced one after the other, over their folders. With `--back` they become those of
then again in the same way.

Ends with 1 if a command is lost or counts twice, if a lock was lost, or if a run does not finish.
"""

from __future__ import annotations

import argparse
import copy
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from raft import Raft
from raft.client import RaftClient
from raft.folder import open_node
from tests.released.nodes import ROOT, Ledger, machine_for, unpack_sources
from tests.support.hosts import Host, read_members, start_hosts

WAIT_TIMEOUT = 60.0  # seconds for each step, and for each call of a client
TTL = 45.0  # seconds; a lock is kept if the node is back within two thirds of it
_STARTED, _ACKNOWLEDGED = "client started", "command acknowledged"


class Counting(Ledger):
    """Tells how many commands it has applied."""

    def query(self, _: bytes) -> int:
        return self.count


# ---- in processes of their own, with `raft` of either version ----


def make_node() -> Raft:
    """Start the node of a host; for `raft serve`."""
    name, members = os.environ["HOST"], read_members()
    how = {"exactly_once": True, "shared": "SHARED" in os.environ}
    machine = machine_for(how, Counting())
    if gate := os.environ.get("GATE"):
        Path(gate).touch()
        while Path(gate).exists():
            time.sleep(0.02)
    return open_node(f"data/{name}", machine, name, members)


def add_two(number: int) -> int:
    """A durable function. After its sleep, a worker of the other version may continue it."""
    from raft.shared import sleep, step  # not every released state has them

    number = step(sum, [number, 1])
    sleep(0.2)
    return step(sum, [number, 1])


def work(name: str) -> None:
    """Count until a file is there, and print a line for each acknowledged command."""
    count = 0
    with ExitStack() as stack:
        client = stack.enter_context(RaftClient(os.environ["RAFT_SOCKET"]))
        lock = function = None
        if "SHARED" in os.environ:
            from raft.shared import Shared  # not every released state has it

            shared = Shared(client, timeout=WAIT_TIMEOUT)
            lock = stack.enter_context(shared.lock(name, ttl=TTL))
            if "DURABLE" in os.environ:
                function = shared.durable(add_two)
                stack.enter_context(shared.work(threads=1))
        print(_STARTED, flush=True)
        while not Path("over").exists():
            client.call(b"%d" % count, WAIT_TIMEOUT, operation_id=f"{name}-{count}")
            count += 1
            if lock is not None:
                lock.check()
            if function is not None:
                assert function.start(count).result(WAIT_TIMEOUT) == count + 2
            print(_ACKNOWLEDGED, flush=True)


# ---- here ----


def _features(released: Path) -> dict[str, str]:
    """Return the variables that tell all processes what the release has."""
    shared = released / "raft" / "shared" / "__init__.py"
    if not shared.exists():
        return {}
    return {"SHARED": "yes"} | ({"DURABLE": "yes"} if "def durable" in shared.read_text() else {})


def _applied(host: Host) -> int:
    """Return how many commands a host has, with all that was acknowledged before."""
    with RaftClient(host.address) as client:
        return int(client.query(b"", WAIT_TIMEOUT))


def _acknowledged(worker: Host) -> int:
    return worker.output().count(_ACKNOWLEDGED)


def _wait_for_work(workers: list[Host]) -> None:
    """Wait until each client has begun and finished a round with the services as they are now."""
    for worker, count in [(each, _acknowledged(each) + 2) for each in workers]:
        worker.wait_for(lambda w=worker, n=count: _acknowledged(w) >= n, f"command {count}")


def _replace(host: Host, sources: Path) -> None:
    """Replace a service, and wait until the new one answers.

    The new process loads its code before the old one stops. On a busy machine, the imports can take
    longer than the clients' leases survive without their node.
    """
    gate = host.folder / "gate"
    with copy.copy(host):  # stops the old process
        host.start(sources, GATE=str(gate))
        host.wait_for(gate.exists, "the end of its imports")
    gate.unlink()
    _applied(host)


def replace_all(archive: Path, *, back: bool = False) -> tuple[str, list[str]]:
    """Return the figures of a run in a sentence, and what is wrong with them."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        released = unpack_sources(archive, folder)
        features, workers = _features(released), []
        hosts = start_hosts(folder, "tests.released.hosts:make_node", released, **features)
        stack.callback(lambda: [each.kill() for each in (*workers, *hosts)])
        command = ["-m", "tests.released.hosts", "--work"]
        for host in hosts:
            _applied(host)  # waits for the cluster
            variables = features | {"RAFT_SOCKET": host.address}
            for name, sources in ((f"{host.name}-then", released), (f"{host.name}-now", ROOT)):
                workers.append(Host(folder, name, command=command, sources=sources, **variables))
        for worker in workers:
            worker.wait_for(lambda w=worker: _STARTED in w.output(), "its start")
        _wait_for_work(workers)
        for sources in (ROOT, released) if back else (ROOT,):
            for host in hosts:
                _replace(host, sources)
                _wait_for_work(workers)
        (folder / "over").touch()
        wrong = [
            f"{each.name} has failed: {each.output()[-300:]}" for each in workers if each.wait()
        ]
        count = sum(map(_acknowledged, workers))
        found = {} if wrong else {host.name: _applied(host) for host in hosts}
    wrong += [
        f"{name} has {each} commands, and {count} were acknowledged"
        for name, each in found.items()
        if each != count
    ]
    return f"{count} commands of six clients, each once", wrong


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("released", help="a folder of tests/released, such as 2236290")
    parser.add_argument("--back", action="store_true", help="and back, over the same folders")
    options = parser.parse_args()
    archive = Path(__file__).with_name(options.released) / "sources.tar.xz"
    figures, wrong = replace_all(archive, back=options.back)
    print(f"{options.released}: {figures}")
    for why in wrong:
        print(f"BREAK {why}")
    return int(bool(wrong))


if __name__ == "__main__":
    if sys.argv[1:2] == ["--work"]:
        work(os.environ["HOST"])
    else:
        sys.exit(main())
