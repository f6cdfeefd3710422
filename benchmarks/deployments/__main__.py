"""Count failed requests and lost locks in rolling deployments, and measure the longest pause.

Each of three hosts has a `raft serve` with default settings, gunicorn with two workers, a client
that writes, a client that reads acknowledged writes back, and the holder of a lock. A deployment
restarts the nodes with a new release, and waits for `raft ping` after each, as the script in
docs/install.md does. Gunicorn keeps running. A pause is the duration of one request. It counts for
the restarting host if it overlaps the time from the SIGTERM of its own node until that ping. A read
there fails if the restart takes longer than its timeout of five seconds, so use an idle machine.

Before the deployments, all servers take snapshots at once, and a dataclass computes its digests.
Then `raft doctor` gives its forecasts. The state "json" has texts of 1 KB, and "records" has lists
of 50 bytes. Both are saved by one `json.dumps`. The others are dataclasses: a megabyte has 10,000
records of two fields, or with "orders" 5,000 records of seven fields.

With --all-addresses, the nodes have a secret, and the web servers and the holders of locks connect
over TCP, with their own host first, as docs/install.md advises for a large state.

With --checkout, those steps are skipped, and a cluster of each version deploys in turn. The ratio
of their longest requests is the median of the deployments, with its 95 % confidence interval. For
fewer than eleven deployments, that is their whole range. Add --timeout 30, because a timeout
cuts long requests short, and so moves the ratio toward 1.

Exit status: 1 if this checkout failed a request or lost a lock. The logs are then kept.
"""

import argparse
import http.client
import json
import math
import os
import random
import secrets
import shutil
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import NamedTuple

from benchmarks.deployments.seats import ADD_MEGABYTE, DATACLASS_STATES, DataclassSeats
from benchmarks.harness.command import exit_on_signals
from benchmarks.harness.figures import describe_ratios
from benchmarks.harness.processes import (
    THIS_CHECKOUT,
    TIMEOUT,
    BenchmarkError,
    Processes,
    checkout_folder,
    wait_for,
    wait_until_ready,
)
from benchmarks.harness.procfs import peak_megabytes
from examples.ports import free_address
from raft import RaftClient, RaftError
from raft.shared import LockLostError, Shared

NAMES = ("n1", "n2", "n3")
THINK_TIME = 0.05  # seconds between a client's requests
PLACES = {False: "other hosts", True: "restarting host"}


class Request(NamedTuple):
    """One finished request. `error` is empty if its response was right."""

    release: str  # the one that was being deployed when the request began
    seconds: float
    is_restarting: bool
    error: str


class Host:
    """A node and its web server."""

    def __init__(
        self,
        processes: Processes,
        name: str,
        members: str,
        ports: dict[str, str],
        options: argparse.Namespace,
    ) -> None:
        """`ports` has each node's address for TCP clients."""
        self.name, self._processes, self._web = name, processes, free_address()
        self._socket = socket = processes.folder / f"{name}.sock"
        self._variables = {"HOST": name, "MEMBERS": members, "RAFT_SOCKET": str(socket)}
        self._variables["FOLDER"] = str(processes.folder / "data" / name)
        self._variables["STATE"] = options.state
        self.client = self.lock_client = RaftClient(socket)
        web = {"VIEW_TIMEOUT": str(options.timeout or "")}
        if options.all_addresses:
            secret = processes.folder / "secret"
            self._variables |= {"RAFT_CLIENTS": ports[name], "SECRET_FILE": str(secret)}
            addresses = [f"tcp://{ports[i]}" for i in sorted(ports, key=lambda i: i != name)]
            web["RAFT_SOCKET"] = ",".join(addresses)
            self.lock_client = RaftClient(addresses, secret=secret.read_bytes())
        self.ready_at = 0.0  # infinite during a restart
        self._start_node("r0")
        flags = ["--bind", self._web, "--workers=2", "--preload"]
        gunicorn = [sys.executable, "-m", "gunicorn", *flags, "benchmarks.deployments.views:app"]
        processes.spawn(f"{name}-web", gunicorn, self._variables | web)

    def _start_node(self, release: str) -> None:
        serve = [sys.executable, "-m", "raft", "serve", "benchmarks.deployments.seats:machine"]
        variables = self._variables | {"RAFT_RELEASE": release}
        self._node = self._processes.spawn(self.name, serve, variables)

    def restart(self, release: str) -> float:
        """Restart the node cleanly with `release`, and return the seconds until it was ready."""
        self.ready_at, begun = math.inf, time.monotonic()
        self._node.terminate()
        if status := self._node.wait(TIMEOUT):
            raise BenchmarkError(f"{self.name} exited with status {status}")
        self._start_node(release)
        wait_until_ready(self._node, self._socket.exists, self.name)  # as `systemctl start` does
        wait_for(self._ping, f"a ping of {self.name}", interval=1)
        self.ready_at = time.monotonic()
        return self.ready_at - begun

    def peak_megabytes(self) -> float:
        """Return the most memory that the node has used since its start, or NaN without /proc."""
        return peak_megabytes(self._node.pid)

    def _ping(self) -> bool:
        ping = [sys.executable, "-m", "raft", "ping"]
        return self._processes.spawn(f"{self.name}-ping", ping, self._variables).wait(TIMEOUT) == 0

    def _is_ready(self) -> bool:
        with suppress(RaftError, TimeoutError):
            return self.client.is_ready(0.05)
        return False

    def is_active(self) -> bool:
        """Return True if the node is ready, and applies commands itself."""
        return self._is_ready() and self.client.stats()["release_state"] == "active"

    def forecasts(self) -> list[str]:
        """Run `raft doctor`, and return its forecasts."""
        doctor = [sys.executable, "-m", "raft", "doctor", "--json"]
        done = subprocess.run(
            doctor, env=os.environ | self._variables, capture_output=True, timeout=TIMEOUT
        )
        return [i["summary"] for i in json.loads(done.stdout)["findings"] if i["is_forecast"]]

    def request(self, method: str, seat: str) -> tuple[int, str]:
        """Return the status and the body of a response. The status is 0 if there is none."""
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        with closing(http.client.HTTPConnection(self._web, timeout=TIMEOUT)) as link:
            try:
                link.request(method, f"/seats/{seat}", "user=ada" * (method == "POST"), form)
                response = link.getresponse()
                return response.status, response.read().decode()
            except (OSError, http.client.HTTPException) as error:
                return 0, repr(error)


class Clients:
    """Runs the clients of all hosts, each on its own thread, and records their requests."""

    def __init__(self) -> None:
        self.release = "r0"
        self.requests: list[Request] = []
        self.ended = threading.Event()
        self.answered: set[tuple[str, str]] = set()  # the clients, by host and method
        self.holders: list[str] = []
        self._acknowledged = [("free", "")]

    def visit(self, host: Host, method: str, done: threading.Event) -> None:
        """Reserve new seats with POST, or check the holders of earlier ones with GET."""
        chance = random.Random(f"{host.name} {self.release}")
        while not done.wait(THINK_TIME):
            seat, holder = chance.choice(
                [self._acknowledged[-1], chance.choice(self._acknowledged)]
            )
            seat = chance.randbytes(8).hex() if method == "POST" else seat
            release, begun, error = self.release, time.monotonic(), ""
            status, text = host.request(method, seat)
            if status != http.HTTPStatus.OK:
                error = f"{method} on {host.name}: {status} {text.strip()}"
            elif method == "POST":
                self._acknowledged.append((seat, text))
            elif text != holder:
                error = f"{host.name} has {text!r} for a seat that went to {holder!r}"
            seconds = time.monotonic() - begun
            self.requests.append(Request(release, seconds, begun < host.ready_at, error))
            self.answered.add((host.name, method))

    def await_responses(self) -> None:
        """Wait for a response to each client, so that no request waits through two pauses."""
        self.answered.clear()
        wait_for(lambda: len(self.answered) == 2 * len(NAMES), "a response to each client")

    def hold_lock(self, host: Host) -> bool:
        """Hold a lock with the default TTL until the end. Return False if it was lost."""
        with suppress(LockLostError):
            with Shared(host.lock_client).lock(host.name):
                self.holders.append(host.name)
                self.ended.wait()
            return True
        return False


def stall(hosts: list[Host], clients: Clients, kind: str) -> None:
    """Make all servers compute their "snapshots" or "digests" three times, and print the effect."""

    def term() -> int:
        return max(int(host.client.stats()["term"]) for host in hosts)

    clients.await_responses()
    clients.release, before = kind, term()
    for _ in range(3):
        if kind == "snapshots":
            with ThreadPoolExecutor(len(hosts)) as pool:
                list(pool.map(lambda host: host.client.snapshot(), hosts))
        else:
            leader = hosts[NAMES.index(hosts[0].client.wait_for_leader(TIMEOUT)[1])]
            if leader.client.compare_replicas(TIMEOUT).different:
                raise BenchmarkError("the states differ")
        clients.await_responses()
    pause = max((each.seconds for each in clients.requests if each.release == kind), default=0)
    print(f"{kind}: longest pause {pause:.2f} s, {term() - before} elections", flush=True)


class Cluster:
    """Three hosts that run the code of one checkout, until `stack` is closed."""

    def __init__(self, stack: ExitStack, checkout: str, options: argparse.Namespace) -> None:
        self.checkout, self.processes = checkout, Processes("deployments-", checkout)
        stack.callback(self.processes.stop)
        print(f"logs and stores of {checkout}: {self.processes.folder}", flush=True)
        members = ",".join(f"{name}={free_address()}" for name in NAMES)
        ports, secret = {name: free_address() for name in NAMES}, self.processes.folder / "secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        self.hosts = hosts = [Host(self.processes, name, members, ports, options) for name in NAMES]
        self.clients = clients = Clients()
        for host in hosts:
            stack.enter_context(host.client)
            stack.callback(host.lock_client.close)
            wait_for(host.is_active, f"the node of {host.name}")
        self._is_dataclass = options.state in DATACLASS_STATES
        grow = DataclassSeats.add_megabyte.encode() if self._is_dataclass else ADD_MEGABYTE
        if options.state == "orders":
            grow = DataclassSeats.add_megabyte_of_orders.encode()
        for _ in range(options.megabytes):
            hosts[0].client.call(grow, TIMEOUT)
        wait_for(lambda: all(i.request("GET", "free") == (200, "") for i in hosts), "gunicorn")
        self._pool = stack.enter_context(ThreadPoolExecutor(3 * len(hosts)))
        stack.callback(clients.ended.set)
        self.locks = [self._pool.submit(clients.hold_lock, host) for host in hosts]
        wait_for(lambda: len(clients.holders) == len(hosts), "the locks")

    @contextmanager
    def _under_load(self) -> Iterator[None]:
        done, visit = threading.Event(), self.clients.visit
        visits = [self._pool.submit(visit, i, m, done) for i in self.hosts for m in ("POST", "GET")]
        try:
            self.clients.await_responses()
            yield
        finally:
            done.set()
        for each in visits:
            each.result()

    def measure_stalls(self) -> None:
        """Print the effect of snapshots and digests, and then the forecasts."""
        with self._under_load():
            for kind in ("snapshots", "digests") if self._is_dataclass else ("snapshots",):
                stall(self.hosts, self.clients, kind)
        print(*self.hosts[0].forecasts() or ["doctor has no forecast"], sep="\n", flush=True)

    def deploy(self, release: str, leader_step: int) -> None:
        """Restart all nodes with `release`, and the leader after `leader_step` others."""
        hosts, self.clients.release = self.hosts, release
        first = NAMES.index(hosts[0].client.wait_for_leader(TIMEOUT)[1]) - leader_step
        with self._under_load():
            times = [f"{i.name} {i.restart(release):.1f} s" for i in hosts[first:] + hosts[:first]]
            wait_for(lambda: all(host.is_active() for host in hosts), f"release {release}")
            self.clients.await_responses()
        print(
            f"{self.checkout}: deployed {release}; restarts: {', '.join(times)};"
            f" longest request {self.longest_request(release):.1f} s;"
            f" peak memory of a node {max(host.peak_megabytes() for host in hosts):.0f} MB",
            flush=True,
        )

    def longest_request(self, release: str) -> float:
        """Return the seconds of the longest request on any host during one deployment."""
        return max(each.seconds for each in self.clients.requests if each.release == release)

    def lost_locks(self) -> int:
        """Return the number of lost locks. Blocks until the cluster has been closed."""
        return sum(not lock.result() for lock in self.locks)


def measure(releases: list[str], options: argparse.Namespace) -> list[Cluster]:
    """Deploy each release with this checkout and any other in turn. Return the closed clusters."""
    with ExitStack() as stack:
        clusters = [Cluster(stack, str(THIS_CHECKOUT), options)]
        if options.checkout:
            clusters.append(Cluster(stack, options.checkout, options))
        else:
            clusters[0].measure_stalls()
        for number, release in enumerate(releases):
            for cluster in reversed(clusters) if number % 2 else clusters:
                cluster.deploy(release, number % len(NAMES))
    return clusters


def report(requests: list[Request], releases: list[str]) -> None:
    """Print the failed requests, and the figures for both kinds of host."""
    for is_restarting, place in PLACES.items():
        own = [each for each in requests if each.is_restarting == is_restarting]
        failed = [each for each in own if each.error]
        for each in failed:
            print(f"FAILED in {each.release} after {each.seconds:.1f} s ({place}): {each.error}")
        pauses = [max((i.seconds for i in own if i.release == r), default=0) for r in releases]
        print(
            f"{place}: {len(own)} requests, {len(failed)} failed, longest pause {max(pauses):.2f} s"
            f" ({statistics.median(pauses):.2f} s in the median deployment)"
        )


def main() -> int:
    """Run the benchmark, and return the exit status."""
    parser = argparse.ArgumentParser(prog="make bench NAME=deployments", description=__doc__)
    parser.add_argument("--deployments", type=int, default=20, help="default: %(default)s")
    parser.add_argument("--megabytes", type=int, default=1, help="of state; default: %(default)s")
    parser.add_argument(
        "--timeout", type=float, default=0, help="of apply and query, in place of 5 seconds"
    )
    parser.add_argument(
        "--state",
        choices=("json", "records", *DATACLASS_STATES),
        default="json",
        help="default: %(default)s",
    )
    parser.add_argument("--all-addresses", action="store_true", help="for each client")
    parser.add_argument(
        "--checkout", type=checkout_folder, help="another version to compare with; . is a control"
    )
    options = parser.parse_args()
    if options.deployments < 1 or min(options.megabytes, options.timeout) < 0:
        parser.error("--deployments must be at least 1, and the other options at least 0")
    exit_on_signals()
    releases = [f"r{number + 1}" for number in range(options.deployments)]
    try:
        own, *others = clusters = measure(releases, options)
    except BenchmarkError as error:
        sys.exit(str(error))
    print(f"state: {options.megabytes} MB, load average: {os.getloadavg()[0]:.1f}")
    for cluster in clusters:
        print(f"{cluster.checkout}:")
        report(cluster.clients.requests, releases)
        print(f"lost locks: {cluster.lost_locks()} of {len(NAMES)}")
    for other in others:
        ratios = [own.longest_request(each) / other.longest_request(each) for each in releases]
        print(f"longest request of a deployment: ratio {describe_ratios(ratios)}")
        shutil.rmtree(other.processes.folder)
    if own.lost_locks() or any(each.error for each in own.clients.requests):
        return 1
    shutil.rmtree(own.processes.folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
