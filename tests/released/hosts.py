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
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from examples.kv.tour import free_address
from raft import Raft
from raft.client import RaftClient
from raft.folder import open_node
from tests.released.nodes import ROOT, Ledger, machine_for, unpack_sources

NAMES = ("n1", "n2", "n3")
PATIENCE = 60.0  # seconds for each step, and for each call of a client
TTL = 45.0  # seconds; a lock is kept if the node is back within two thirds of it


class Counting(Ledger):
    """Tells how many commands it has applied."""

    def query(self, _: bytes) -> int:
        return self.count


# ---- in processes of their own, with `raft` of either version ----


def make_node() -> Raft:
    """Start the node of a host; for `raft serve`."""
    name, members = os.environ["HOST"], json.loads(os.environ["MEMBERS"])
    how = {"exactly_once": True, "shared": "SHARED" in os.environ}
    return open_node(f"data/{name}", machine_for(how, Counting()), name, members)


def add_two(number: int) -> int:
    """A durable function. After its sleep, a worker of the other version may continue it."""
    from raft.shared import sleep, step  # not every released state has them

    number = step(sum, [number, 1])
    sleep(0.2)
    return step(sum, [number, 1])


def work(name: str) -> None:
    """Count until a file is there, and print how many commands were acknowledged."""
    count = 0
    with ExitStack() as stack:
        client = stack.enter_context(RaftClient(os.environ["RAFT_SOCKET"]))
        lock = function = None
        if "SHARED" in os.environ:
            from raft.shared import Shared  # not every released state has it

            shared = Shared(client, timeout=PATIENCE)
            lock = stack.enter_context(shared.lock(name, ttl=TTL))
            if "DURABLE" in os.environ:
                function = shared.durable(add_two)
                stack.enter_context(shared.work(threads=1))
        print("up", flush=True)
        while not Path("over").exists():
            client.call(b"%d" % count, PATIENCE, operation_id=f"{name}-{count}")
            count += 1
            if lock is not None:
                lock.check()
            if function is not None:
                assert function.start(count).result(PATIENCE) == count + 2
    print(count, flush=True)


# ---- here ----


class Hosts:
    """Three of them, in a folder."""

    def __init__(self, folder: Path, released: Path) -> None:
        self.folder, self.released = folder, released
        members = {name: free_address() for name in NAMES}
        self._env = os.environ | {"MEMBERS": json.dumps(members)}
        if (released / "raft" / "shared").exists():
            self._env["SHARED"] = "yes"
            if "def durable" in (released / "raft" / "shared" / "__init__.py").read_text():
                self._env["DURABLE"] = "yes"
        self.services = {name: self.serve(name, released) for name in NAMES}
        self.workers = {
            f"{name}-{which}": self._start(
                name, sources, f"{name}-{which}", "tests.released.hosts", "--work"
            )
            for name in NAMES
            for which, sources in (("then", released), ("now", ROOT))
        }

    def socket(self, name: str) -> str:
        return f"unix://{self.folder}/{name}.sock"

    def _start(self, host: str, sources: Path, last: str, *module: str) -> subprocess.Popen:
        env = {"HOST": host, "RAFT_SOCKET": self.socket(host), "PYTHONPATH": f"{sources}:{ROOT}"}
        with open(self.folder / f"{last}.log", "a") as log:
            return subprocess.Popen(
                [sys.executable, "-m", *module, last],
                env=self._env | env,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                cwd=self.folder,  # not the checkout, whose `raft` would come first
            )

    def serve(self, name: str, sources: Path) -> subprocess.Popen:
        return self._start(name, sources, "tests.released.hosts:make_node", "raft", "serve")

    def count(self, name: str) -> int:
        """Return how many commands a host has, with all that was acknowledged before."""
        with RaftClient(self.socket(name)) as client:
            return int(client.query(b"", PATIENCE))

    def replace(self, name: str, sources: Path) -> None:
        self.services[name].terminate()
        self.services[name].wait(PATIENCE)
        self.services[name] = self.serve(name, sources)
        self.count(name)
        time.sleep(1)  # of work for all

    def finish(self) -> tuple[int, list[str]]:
        """End the clients; return how many commands they had answers to, and who has failed."""
        (self.folder / "over").touch()
        count, failed = 0, []
        for name, worker in self.workers.items():
            text, _ = worker.communicate(timeout=2 * PATIENCE)
            count += int((text.split() or ["0"])[-1]) if not worker.returncode else 0
            if worker.returncode:
                error = (self.folder / f"{name}.log").read_text().strip().rpartition("\n")[2]
                failed.append(f"the client {name} has failed: {error}")
        return count, failed

    def stop(self) -> None:
        (self.folder / "over").touch()
        for process in (*self.services.values(), *self.workers.values()):
            process.terminate()
        for process in (*self.services.values(), *self.workers.values()):
            process.communicate(timeout=PATIENCE)


def replace_all(archive: Path, *, back: bool = False) -> tuple[str, list[str]]:
    """Return the figures of a run in a sentence, and what is wrong with them."""
    with tempfile.TemporaryDirectory() as base:
        hosts = Hosts(Path(base), unpack_sources(archive, Path(base)))
        try:
            for worker in hosts.workers.values():
                worker.stdout.readline()
            for sources in (ROOT, hosts.released) if back else (ROOT,):
                for name in NAMES:
                    hosts.replace(name, sources)
            count, wrong = hosts.finish()
            found = {} if wrong else {name: hosts.count(name) for name in NAMES}
        finally:
            hosts.stop()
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
        work(sys.argv[2])
    else:
        sys.exit(main())
