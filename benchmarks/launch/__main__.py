"""Offer a peak to three hosts behind the manual's nginx, deploy a release, and kill the leader.

benchmarks/README.md describes the run.

Exit status: 1 if too little was served, a surviving host lost its lock, or the state contradicts a
response. The logs are then kept.
"""

import argparse
import http.client
import shutil
import sys
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial
from http import HTTPStatus
from typing import NamedTuple

from benchmarks.harness.command import exit_on_signals
from benchmarks.harness.nginx import NGINX, is_listening, start_nginx
from benchmarks.harness.processes import (
    THIS_CHECKOUT,
    TIMEOUT,
    BenchmarkError,
    Processes,
    checkout_folder,
    wait_until_ready,
)
from benchmarks.launch.hall import Hall
from benchmarks.overload.cell import LOCK_TTL
from benchmarks.overload.load import HOSTS, Phase
from examples.ports import free_address
from raft import RaftClient, RaftError
from raft.shared import LockLostError, Shared

_FACTOR = 5  # the peak, as a multiple of the capacity
_MIN_SERVED = 0.8  # of the capacity
_WORKERS = 4  # on each host, as the printed configuration assumes
_VISITOR_THREADS = 100  # far more than nginx admits, so that no request begins late
_PAUSE_SECONDS = 5.0  # before the deployment, and before the kill
_READY_SECONDS = 10.0  # after which the deployment goes on, so that the kill is in the peak too
_RESTART_SECONDS = 1.0  # after the kill


class Response(NamedTuple):
    """The end of a visit. The status is 0 if there was no response."""

    status: int
    ended: float


class Host:
    """A node, its web server, and a client."""

    def __init__(self, processes: Processes, name: str, variables: dict[str, str]) -> None:
        self.name, self.web, self._processes = name, free_address(), processes
        socket = processes.folder / f"{name}.sock"
        self._variables = variables | {"HOST": name, "RAFT_SOCKET": str(socket)}
        self._variables["FOLDER"] = str(processes.folder / "data" / name)
        self.client = RaftClient(socket)
        self.start("r1")
        flags = [f"--bind={self.web}", f"--workers={_WORKERS}", "--preload"]
        gunicorn = [sys.executable, "-m", "gunicorn", *flags, "benchmarks.launch.hall:web()"]
        server = processes.spawn(f"{name}-web", gunicorn, self._variables)
        wait_until_ready(server, partial(is_listening, self.web), f"the web server of {name}")

    def start(self, release: str) -> None:
        serve = [sys.executable, "-m", "raft", "serve", "benchmarks.launch.hall:machine"]
        variables = self._variables | {"RAFT_RELEASE": release}
        self.node = self._processes.spawn(self.name, serve, variables)

    def deploy(self, release: str) -> bool:
        """Restart the node, as docs/install.md does. Return False if `raft ping` keeps failing."""
        self.node.terminate()
        if status := self.node.wait(TIMEOUT):
            raise BenchmarkError(f"{self.name} exited with status {status}")
        self.start(release)
        until = time.monotonic() + _READY_SECONDS
        while not (is_ready := self._ping()) and time.monotonic() < until:
            time.sleep(1)
        return is_ready

    def _ping(self) -> bool:
        ping = [sys.executable, "-m", "raft", "ping"]
        return self._processes.spawn(f"{self.name}-ping", ping, self._variables).wait(TIMEOUT) == 0

    def is_active(self) -> bool:
        with suppress(RaftError, TimeoutError):
            return self.client.is_ready(1) and self.client.stats()["release_state"] == "active"
        return False


def visit(address: str, visitor: int) -> Response:
    """Book once, without a retry."""
    status = 0
    with (
        suppress(OSError, http.client.HTTPException),
        closing(http.client.HTTPConnection(address, timeout=TIMEOUT)) as link,
    ):
        link.request("POST", f"/book/{visitor}")
        status = link.getresponse().status
    return Response(status, time.monotonic())


def disturb(hosts: list[Host], peak: Phase) -> str:
    """Deploy a release, starting with the leader. Then kill and restart the leader, and name it."""

    def leader() -> int:
        return HOSTS.index(hosts[0].client.wait_for_leader(TIMEOUT)[1])

    def note(event: str) -> None:
        print(f"{time.monotonic() - peak.start:5.1f} s: {event}", flush=True)
        if time.monotonic() > peak.end:
            raise BenchmarkError("the peak has ended before its faults: raise --seconds")

    time.sleep(_PAUSE_SECONDS)
    first = leader()
    for host in hosts[first:] + hosts[:first]:
        note(f"deploying on {host.name}")
        if not host.deploy("r2"):
            note(f"{host.name} IS NOT READY")
    note("deployed")
    time.sleep(_PAUSE_SECONDS)
    victim = hosts[leader()]
    victim.node.kill()
    victim.node.wait()
    note(f"killed the leader {victim.name}")
    time.sleep(_RESTART_SECONDS)
    victim.start("r2")
    return victim.name


def offer(address: str, hosts: list[Host], peak: Phase) -> tuple[list[Response], str]:
    """Run the peak and its faults. Return the response to each visitor, and the killed host."""
    visits: list[Future[Response]] = []
    pool = ThreadPoolExecutor(_VISITOR_THREADS)
    try:
        faults = pool.submit(disturb, hosts, peak)
        for visitor, due in enumerate(peak.due_times()):
            time.sleep(max(0.0, due - time.monotonic()))
            visits.append(pool.submit(visit, address, visitor))
        return [each.result() for each in visits], faults.result()
    finally:
        pool.shutdown(cancel_futures=True)


def report(
    responses: list[Response], sold: list[int], peak: Phase, lost: set[str], killed: str
) -> bool:
    """Print the figures, and return True if they are good."""
    statuses = dict(sorted(Counter(each.status for each in responses).items()))
    served = {i for i, each in enumerate(responses) if each.status == HTTPStatus.OK}
    refused = sum(responses[i].status == HTTPStatus.SERVICE_UNAVAILABLE for i in sold)
    missing, repeated = len(served - set(sold)), len(sold) - len(set(sold))
    share = _FACTOR * sum(responses[i].ended <= peak.end for i in served) / len(responses)
    print(f"responses by status: {statuses}")
    print(f"served in the peak, as a share of the capacity: {share:.2f}")
    for name in HOSTS:
        place = f"{name}, which was killed" if name == killed else name
        print(f"a lock with ttl={LOCK_TTL:g} through {place}: {'lost' if name in lost else 'kept'}")
    print(f"503s in the state: {refused}; 200s not in it: {missing}; duplicates: {repeated}")
    return share >= _MIN_SERVED and not (lost or refused or missing or repeated)


def measure(stack: ExitStack, processes: Processes, options: argparse.Namespace) -> bool:
    """Start the hosts and run the peak. Return True if its figures are good."""
    members = ",".join(f"{name}={free_address()}" for name in HOSTS)
    variables = {"MEMBERS": members, "COST": str(options.cost / 1e3)}
    hosts = [Host(processes, name, variables) for name in HOSTS]
    for host in hosts:
        stack.enter_context(host.client)
        wait_until_ready(host.node, host.is_active, host.name)
    address = start_nginx(processes, [host.web for host in hosts])
    stack.enter_context(suppress(LockLostError))
    locks = {
        host.name: stack.enter_context(Shared(host.client).lock(host.name, ttl=LOCK_TTL))
        for host in hosts
    }
    began = time.monotonic()
    peak = Phase(began, began + options.seconds, _FACTOR * 1e3 / options.cost)
    responses, killed = offer(address, hosts, peak)
    for host in hosts:
        wait_until_ready(host.node, host.is_active, host.name)
    sold = Hall.connect(hosts[0].client, timeout=TIMEOUT).buyers()
    lost = {name for name, lock in locks.items() if not lock.is_held()}
    return report(responses, sold, peak, lost, killed)


def main() -> int:
    """Run the benchmark, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.launch", description=__doc__)
    add, default = parser.add_argument, "default: %(default)s"
    add("--seconds", type=int, default=60, help=f"of the peak; {default}")
    add("--cost", type=int, default=50, metavar="MS", help=f"of a command; {default}")
    instead = "the library of the nodes and web servers, instead of this one"
    add("--checkout", type=checkout_folder, default=str(THIS_CHECKOUT), metavar="DIR", help=instead)
    options = parser.parse_args()
    if min(options.seconds, options.cost) < 1:
        parser.error("--seconds and --cost must be at least 1")
    if not NGINX:
        parser.error("this benchmark needs nginx, which is not installed")
    exit_on_signals()
    processes = Processes("launch-", options.checkout)
    try:
        with ExitStack() as stack:
            stack.callback(processes.stop)
            is_good = measure(stack, processes, options)
    except BenchmarkError as error:
        sys.exit(f"{error}; the logs are in {processes.folder}")
    if not is_good:
        sys.exit(f"FAILED; the logs are in {processes.folder}")
    shutil.rmtree(processes.folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
