"""Switch releases, restore a backup and recover a cluster while `restore` stalls each process.

python -m tests.faults.slow_servers.run --jobs 8
python -m tests.faults.slow_servers.run --operations restore --stalls 3,3,3 8,1,1

Each cell of the table has three `raft serve` processes with default settings. The first stall
belongs to the host that is upgraded first, that leads the restore, or that survives. A cell shows
the seconds until all hosts serve the right data. Exits with 1 if a cell fails, and keeps its logs.
"""

import argparse
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from raft import RaftClient, RaftError

ROOT = Path(__file__).parents[3]
MEMBER = "tests.faults.slow_servers.member"
NAMES = ("n1", "n2", "n3")
STALLS = ("0.3,0.3,0.3", "1,1,1", "3,3,3", "8,8,8", "1,3,0.3", "3,0.3,1", "0.3,8,3", "8,1,3")
TIMEOUT = 60  # seconds for each step


def wait_for(predicate, what):
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        with suppress(RaftError, OSError):
            if predicate():
                return
        time.sleep(0.1)
    raise TimeoutError(f"timed out waiting for {what}")


class Cluster:
    """Three hosts in `folder`. Closing `stack` ends their processes."""

    def __init__(self, stack, folder, stalls):
        self.stack, self.folder = stack, folder
        self.stalls = dict(zip(NAMES, stalls.split(","), strict=True))
        self.addresses = {name: self._reserve_address() for name in NAMES}
        self.clients = {i: stack.enter_context(RaftClient(f"{folder}/{i}.sock")) for i in NAMES}
        self.processes, self.rows, self.release = {}, [], ""
        peers = [{"id": name, "address": address} for name, address in self.addresses.items()]
        (folder / "peers.json").write_text(json.dumps(peers))

    def _reserve_address(self):
        """Keep a port bound without listening, so that Linux gives it to no other cell."""
        holder = self.stack.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{holder.getsockname()[1]}"

    def spawn(self, name, *arguments):
        variables = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "HOST": name,
            "MEMBERS": ",".join(f"{i}={address}" for i, address in self.addresses.items()),
            "FOLDER": str(self.folder / name),
            "RAFT_APP": f"{MEMBER}:Rows",
            "RAFT_SOCKET": f"{self.folder}/{name}.sock",
            "STALL_SECONDS": self.stalls[name],
        }
        if self.release:
            variables["RAFT_RELEASE"] = self.release
        with (self.folder / f"{name}.log").open("a") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", *arguments],
                cwd=self.folder,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def run(self, name, *arguments):
        assert self.spawn(name, *arguments).wait(TIMEOUT) == 0, f"{arguments} failed on {name}"

    def start(self, *names):
        for name in names:
            self.processes[name] = self.spawn(name, "raft", "serve")

    def stop(self, *names):
        for name in names:
            self.processes[name].terminate()
        for name in names:
            self.processes[name].wait(TIMEOUT)

    def wait_until_ready(self):
        wait_for(lambda: all(i.is_ready(1) for i in self.clients.values()), "three ready hosts")

    def write_and_check(self, row):
        """Add a row, and check that every host has exactly the expected ones."""
        self.wait_until_ready()
        release = self.clients["n1"].call(row.encode(), TIMEOUT)
        self.rows.append(row)
        for name, client in self.clients.items():
            found = client.query(b"", TIMEOUT)
            assert found == self.rows, f"{name} has {found} instead of {self.rows}"
        return release


def switch(cluster):
    """Deploy host by host. The time runs from the start of the second host."""
    cluster.release = "old"
    cluster.start(*NAMES)
    cluster.write_and_check("before")
    cluster.release = "new"
    for name, expected in (("n1", "old"), ("n2", "new"), ("n3", "new")):
        cluster.stop(name)
        began = time.monotonic()
        cluster.start(name)
        assert cluster.write_and_check(f"after {name}") == expected
        if name == "n2":
            seconds = time.monotonic() - began
    seals = sum(log.read_text().count("sealing release") for log in cluster.folder.glob("*.log"))
    assert seals == 1, f"the release was sealed {seals} times"
    return seconds


def restore(cluster):
    """Undo a write with `raft restore` on a follower, and another with a client of the leader."""
    cluster.start(*NAMES)
    cluster.write_and_check("before")
    client, path = cluster.clients["n1"], str(cluster.folder / "backup.raft")
    client.save_backup(path)
    cluster.write_and_check("mistake")

    def measure(action):
        if client.wait_for_leader(TIMEOUT)[1] != "n1":
            cluster.run("n1", "raft", "transfer", "n1")
        began = time.monotonic()
        action()
        cluster.rows = ["before"]
        cluster.write_and_check("after")
        return time.monotonic() - began

    return max(
        measure(lambda: cluster.run("n2", "raft", "restore", path)),
        measure(lambda: client.restore_backup(path)),
    )


def recovery(cluster):
    """Lose two hosts, run one recovery script on all three, and start them together.

    The empty hosts must not begin a cluster. They advise new folders, and the time runs from there.
    """
    cluster.start(*NAMES)
    cluster.write_and_check("before")
    cluster.stop(*NAMES)
    empty = NAMES[1:]
    for name in empty:
        shutil.rmtree(cluster.folder / name)
    for name in NAMES:
        cluster.run(name, MEMBER)
    cluster.start(*NAMES)

    def has_advice():
        assert not any(cluster.clients[name].is_ready(1) for name in empty), "an empty host serves"
        return "start the others with new folders" in " ".join(cluster.clients["n2"].explain())

    wait_for(has_advice, "advice from an empty host")
    cluster.stop(*empty)
    for name in empty:
        shutil.rmtree(cluster.folder / name)
    began = time.monotonic()
    cluster.start(*empty)
    cluster.write_and_check("after")
    return time.monotonic() - began


OPERATIONS = {each.__name__: each for each in (switch, restore, recovery)}


def run_cell(operation, stalls):
    folder = Path(tempfile.mkdtemp(prefix="raft-slow-"))
    try:
        with ExitStack() as stack:
            seconds = OPERATIONS[operation](Cluster(stack, folder, stalls))
    except AssertionError, RaftError, OSError, subprocess.TimeoutExpired:
        print(f"{operation} {stalls}: see {folder}\n{traceback.format_exc()}", file=sys.stderr)
        return "FAILED"
    shutil.rmtree(folder)
    return f"{seconds:.1f} s"


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--operations", nargs="+", choices=OPERATIONS, default=list(OPERATIONS))
    parser.add_argument("--stalls", nargs="+", default=STALLS, help="seconds, for three hosts")
    parser.add_argument("--jobs", type=int, default=4, help="cells that run at the same time")
    options = parser.parse_args()
    print("| stalls (s) |", " | ".join(options.operations), "|")
    print("|---" * (1 + len(options.operations)) + "|")
    has_failed = False
    with ThreadPoolExecutor(options.jobs) as pool:
        rows = {
            stalls: [pool.submit(run_cell, each, stalls) for each in options.operations]
            for stalls in options.stalls
        }
        for stalls, futures in rows.items():
            cells = [each.result() for each in futures]
            has_failed |= "FAILED" in cells
            print("|", " | ".join([stalls, *cells]), "|", flush=True)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
