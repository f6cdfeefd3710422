"""The `make demo` script: start three nodes, kill and restart the leader, then add a fourth."""

import http.client
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from examples.ports import free_address

WAIT_TIMEOUT = 30.0
POLL_INTERVAL = 0.05
WRITE_TIMEOUT = 3.0
REFUSED, NO_RESPONSE = -1, 0  # pseudo status codes for requests that got no HTTP response


def say(text: str) -> None:
    """Print a progress message immediately."""
    print(text, flush=True)


def call(method: str, url: str, body: Any = None, timeout: float = 5.0) -> tuple[int, Any]:
    """Make an HTTP request, and return the status code and the decoded JSON body.

    The status is `REFUSED` if the connection was refused, and `NO_RESPONSE` if the request failed
    in any other way without a response.
    """
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{url}", data=data, method=method)
    try:
        return exchange(request, timeout)
    except (OSError, ValueError, http.client.HTTPException) as error:
        reason = getattr(error, "reason", error)
        return (REFUSED if isinstance(reason, ConnectionRefusedError) else NO_RESPONSE), None


def exchange(request: urllib.request.Request, timeout: float) -> tuple[int, Any]:
    """Send a request, and return the status code and JSON body, even for an error status."""
    try:
        with urllib.request.urlopen(request, timeout=timeout) as answer:
            return answer.status, json.loads(answer.read())
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.loads(error.read() or b"null")


def wait_for[T](what: str, condition: Callable[[], T | None], seconds: float = WAIT_TIMEOUT) -> T:
    """Poll `condition` until it returns a truthy value, and return that value. Exit on timeout."""
    deadline = time.monotonic() + seconds
    pause = threading.Event()
    while time.monotonic() < deadline:
        found = condition()
        if found:
            return found
        pause.wait(POLL_INTERVAL)
    raise SystemExit(f"gave up after {seconds:.0f} s waiting for {what}")


@contextmanager
def defer_sigint() -> Iterator[None]:
    """Defer Ctrl-C until the block ends, so that a child process being started is not orphaned."""
    if threading.current_thread() is not threading.main_thread():
        yield  # only the main thread receives KeyboardInterrupt
        return
    pressed: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, _: pressed.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)
    if pressed:
        raise KeyboardInterrupt


@dataclass
class Process:
    """One cluster node that runs as a subprocess."""

    id: str
    folder: Path
    first: bool
    join: str | None  # HTTP addresses, separated by spaces
    raft: str = field(default_factory=free_address)
    http: str = field(default_factory=free_address)
    child: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the node process, reusing any existing data in its data directory."""
        command = [sys.executable, "-m", "examples.kv.node", "--id", self.id]
        command += ["--raft", self.raft, "--http", self.http, "--data", str(self.folder / self.id)]
        command += ["--bootstrap"] if self.first else []
        command += ["--join", *self.join.split()] if self.join else []
        with (self.folder / f"{self.id}.log").open("ab") as log, defer_sigint():
            self.child = subprocess.Popen(
                [*command, "--verbose"], stdout=log, stderr=log, start_new_session=True
            )

    def child_pid(self) -> int:
        """Return the process id, or 0 if the process has not been started."""
        return self.child.pid if self.child else 0

    def kill(self) -> None:
        """Kill the process with SIGKILL to simulate a crash."""
        if self.child is not None:
            self.child.kill()
            self.child.wait()

    def request_stop(self) -> None:
        """Send SIGTERM to request a graceful shutdown, without waiting for it."""
        if self.child is not None and self.child.poll() is None:
            self.child.send_signal(signal.SIGTERM)

    def stop(self) -> None:
        """Shut the process down gracefully, and wait for it to exit."""
        self.request_stop()
        self.wait_for_exit()

    def wait_for_exit(self) -> None:
        """Wait for the process to exit, and kill it if it is still running after 15 seconds."""
        if self.child is not None:
            try:
                self.child.wait(15)
            except subprocess.TimeoutExpired:
                self.kill()

    def status(self) -> Any:
        """Return the node's `/status` response, or None if the request fails."""
        code, answer = call("GET", f"{self.http}/status", timeout=2.0)
        return answer if code == 200 else None

    def has_applied(self, index: int) -> bool:
        """Return True if the node has applied all entries up to `index`."""
        status = self.status()
        return status is not None and status["applied"] >= index


class Writer:
    """A client thread that writes continuously, and records which writes were acknowledged and
    when.
    """

    def __init__(self, nodes: list[Process]) -> None:
        self._nodes = nodes
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="writer", daemon=True)
        self.acknowledged: dict[str, int] = {}
        self.unknown: dict[str, int] = {}
        self.times: list[float] = []
        self.failure: str | None = None

    def start(self) -> None:
        """Start the writer thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the writer thread. Safe to call even if it was never started."""
        self._stop.set()
        if self._thread.ident is not None:
            self._thread.join(WRITE_TIMEOUT * 2)

    def longest_gap(self, since: float) -> float:
        """Return the longest interval without an acknowledged write after `since`, in seconds."""
        moments = [since] + [t for t in self.times if t >= since]
        return max((b - a for a, b in itertools.pairwise(moments)), default=0.0)

    def _run(self) -> None:
        number = 0
        target = self._nodes[0].http
        while not self._stop.is_set():
            number += 1
            key = f"key-{number}"
            status, answer = call("PUT", f"{target}/kv/{key}", number, WRITE_TIMEOUT)
            if status == 200:
                self.acknowledged[key] = number
                self.times.append(time.monotonic())
                continue
            if status in (NO_RESPONSE, 504):
                self.unknown[key] = number  # the write may or may not have been applied
            elif status not in (REFUSED, 421, 503):
                self.failure = f"PUT {key} failed with status {status}: {answer}"
                return
            target = self._next_target(status, answer)

    def _next_target(self, status: int, answer: Any) -> str:
        if status == 421:
            return str(answer["leader"]["http"])
        self._stop.wait(POLL_INTERVAL)
        return random.choice(self._nodes).http


class Tour:
    """The steps of the demo, and the cluster that they run on."""

    def __init__(self, folder: Path) -> None:
        self.nodes = [Process(f"node{n}", folder, first=n == 1, join=None) for n in (1, 2, 3)]
        for node in self.nodes:
            node.join = " ".join(other.http for other in self.nodes if other is not node)
        self.folder = folder
        self.writer = Writer(self.nodes)

    def run(self) -> None:
        """Run all steps of the demo in order."""
        self.start_three()
        self.start_writing()
        killed = self.kill_the_leader()
        self.restart_node(killed)
        self.grow_to_four()
        self.verify_writes()

    def leader(self, other_than: Process | None = None) -> Process | None:
        """Return the node that a majority of the nodes report as the leader, or None."""
        named = [
            status["leader"]["id"] for node in self.nodes if (status := node.status()) is not None
        ]
        for node in self.nodes:
            if node is not other_than and named.count(node.id) > len(self.nodes) // 2:
                return node
        return None

    def start_three(self) -> None:
        say("1. Starting three processes, each with its own SQLite log, talking over TCP.")
        for node in self.nodes:
            node.start()
            say(f"   {node.id}: raft {node.raft}, http {node.http}, pid {node.child_pid()}")
        wait_for("three members", lambda: self.count_members() == 3)
        leader = wait_for("a leader", self.leader)
        say(f"   {leader.id} is the leader.")

    def count_members(self) -> int:
        """Return the number of voters with a known HTTP address, or 0 if the nodes disagree."""
        counts = set()
        for node in self.nodes:
            status = node.status()
            servers = status["servers"] if status else []
            counts.add(sum(1 for s in servers if s["http"] and s["suffrage"] == "voter"))
        return counts.pop() if len(counts) == 1 else 0

    def start_writing(self) -> None:
        say("2. A client starts writing continuously through the Flask views.")
        self.writer.start()
        wait_for("200 writes", lambda: len(self.writer.acknowledged) >= 200)
        say(f"   {len(self.writer.acknowledged)} writes acknowledged so far.")

    def kill_the_leader(self) -> Process:
        leader = wait_for("a leader", self.leader)
        before = len(self.writer.acknowledged)
        killed_at = time.monotonic()
        leader.kill()
        say(f"3. Killed {leader.id}, the leader, with SIGKILL.")
        successor = wait_for("a new leader", lambda: self.leader(other_than=leader))
        wait_for("writes to resume", lambda: len(self.writer.acknowledged) > before + 50)
        gap = self.writer.longest_gap(killed_at)
        say(f"   {successor.id} is the new leader. No write was acknowledged for {gap:.2f} s.")
        return leader

    def restart_node(self, node: Process) -> None:
        say(f"4. Restarting {node.id} from its data on disk.")
        node.start()
        wait_for(f"{node.id} to catch up", lambda: self.has_caught_up(node))
        say(f"   {node.id} has caught up.")

    def has_caught_up(self, node: Process) -> bool:
        """Return True if the node's applied index is within 50 entries of the leader's."""
        leader = self.leader()
        goal = leader.status() if leader else None
        status = node.status()
        return bool(goal and status and status["applied"] >= goal["applied"] - 50)

    def grow_to_four(self) -> None:
        fourth = Process("node4", self.folder, first=False, join=self.nodes[1].http)
        say(f"5. Growing the cluster: {fourth.id} joins, raft {fourth.raft}, http {fourth.http}.")
        fourth.start()
        self.nodes.append(fourth)
        wait_for("four members", lambda: self.count_members() == 4)
        wait_for(f"{fourth.id} to catch up", lambda: self.has_caught_up(fourth))
        say("   Four members, all caught up.")

    def verify_writes(self) -> None:
        self.writer.stop()
        if self.writer.failure:
            raise SystemExit(self.writer.failure)
        leader = wait_for("a leader", self.leader)
        wait_for("a read", lambda: call("GET", f"{leader.http}/kv/key-1?consistent=1")[0] == 200)
        goal = wait_for("the leader's status", leader.status)["applied"]
        say("6. The client stopped. Reading every acknowledged write from every node.")
        for node in self.nodes:
            wait_for(f"{node.id} to apply all entries", partial(node.has_applied, goal))
            missing = [
                key
                for key, value in self.writer.acknowledged.items()
                if call("GET", f"{node.http}/kv/{key}") != (200, value)
            ]
            if missing:
                raise SystemExit(f"{node.id} lost {len(missing)} writes, such as {missing[:3]}")
            say(f"   {node.id}: all {len(self.writer.acknowledged)} acknowledged writes are there.")
        say(f"   {len(self.writer.unknown)} writes had an unknown outcome.")

    def stop(self) -> None:
        """Stop the writer and all node processes."""
        self.writer.stop()
        for node in self.nodes:
            node.request_stop()  # signal all nodes first, so that they shut down in parallel
        for node in self.nodes:
            node.wait_for_exit()

    def print_next_steps(self) -> None:
        """Print commands that the user can try against the running cluster."""
        node = self.leader() or self.nodes[0]
        other = next(other for other in self.nodes if other is not node)
        say("\nThe cluster is still up. Try:")
        say(f"   curl http://{node.http}/status")
        say(f"   curl -X PUT -d '\"hello\"' http://{node.http}/kv/greeting")
        say(f"   curl http://{other.http}/kv/greeting")
        say(f"   curl 'http://{node.http}/kv/greeting?consistent=1'")
        say(f"   curl -i -X DELETE http://{other.http}/kv/greeting")
        say(f"   kill -9 {node.child_pid()}      # the leader; then look at the others' /status")
        say("Every node accepts writes and serves consistent reads.")
        pids = " ".join(str(n.child_pid()) for n in self.nodes)
        say(f"Stop it with:  kill {pids}   (data and logs are in {self.folder})")


def main() -> int:
    """Run the demo. If KEEP=1 is set in the environment, leave the cluster running afterwards."""
    keep = os.environ.get("KEEP", "") not in ("", "0")
    folder = Path(tempfile.mkdtemp(prefix="raft-demo-"))
    tour = Tour(folder)
    began = time.monotonic()
    done = False
    try:
        tour.run()
        done = True
    finally:
        if done and keep:
            tour.writer.stop()
            tour.print_next_steps()
        else:
            tour.stop()
            if done:
                shutil.rmtree(folder)
            else:
                say(f"The tour failed; data and logs of the nodes are in {folder}.")
    say(f"Done in {time.monotonic() - began:.1f} s.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
