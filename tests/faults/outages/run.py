"""Measure how long TCP clients pause when a host vanishes, also during a DNS outage. Needs root.

    python -m tests.faults.outages.run [--trials 20] [leader] [follower] [dns]

Three hosts run `raft serve` with the default timeouts, and know each other by name. In each trial,
three clients begin at a different host each. A trial's pause is the longest of any client. Exits
with 1 if a write was lost or doubled, a lock was lost, or a pause exceeded the target.
"""

import argparse
import json
import os
import random
import secrets
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path

from raft import RaftClient, RaftError
from raft.testing.cluster import wait_for
from tests.faults.outages.network import ROOT, SWITCH, Network, host_name

HOSTS = ("n1", "n2", "n3")
FAULTS = {
    "leader": "the leader's host vanishes",
    "follower": "a follower's host vanishes",
    "dns": "the leader's host vanishes during a DNS outage",
}
TARGET = 6.0  # seconds

_TIMEOUT = 120.0  # seconds for each step of a trial
_MAX_LOAD_SECONDS = 5.0  # before the fault; one period of a lock's renewals


class OutageCluster:
    """A cluster in a `Network`, on which trials run one after another."""

    def __init__(self, folder: Path, opened: ExitStack) -> None:
        self._folder = folder
        self._network = Network(HOSTS, folder, opened)
        (folder / "secret").touch(0o600)
        (folder / "secret").write_text(secrets.token_hex(32))
        self._environment = os.environ | {"SECRET_FILE": str(folder / "secret")}
        self._nodes = {host: self._start_node(host) for host in HOSTS}

    def run_trial(self, name: str, fault: str, rng: random.Random) -> tuple[float, int, list[str]]:
        """Return the longest pause, the number of writes, and the problems of one trial."""
        wait_for(self._leader, _TIMEOUT, "three ready nodes")
        clients = [self._start_client(f"{name}-{first}", first) for first in range(len(HOSTS))]
        for client in clients:
            client.stdout.readline()  # returns at EOF too, if the client fails to start
        with self._network.dns_outage() if fault == "dns" else nullcontext():
            # This awaits nothing: it puts the fault at a random phase of the probes and renewals.
            time.sleep(rng.uniform(0.5, _MAX_LOAD_SECONDS))
            victim = leader = wait_for(self._leader, _TIMEOUT, "a leader")
            if fault == "follower":
                victim = rng.choice([host for host in HOSTS if host != leader])
            with self._network.unplugged(victim):
                self._nodes[victim].kill()
                self._nodes[victim].wait(_TIMEOUT)
                for client in clients:
                    with suppress(BrokenPipeError):
                        os.write(client.stdin.fileno(), b"\n")
                outputs = [client.communicate(timeout=_TIMEOUT) for client in clients]
        self._nodes[victim] = self._start_node(victim)
        reports = [json.loads(report) for report, _ in outputs if report]
        problems = [problem for report in reports for problem in report["problems"]]
        problems += [f"a client has failed: {errors}" for report, errors in outputs if not report]
        pause = max((report["pause"] for report in reports), default=_TIMEOUT)
        return pause, sum(report["writes"] for report in reports), problems

    def _start_node(self, host: str) -> subprocess.Popen[str]:
        variables = {
            "HOST": host,
            "MEMBERS": ",".join(f"{each}={host_name(each)}:7000" for each in HOSTS),
            "RAFT_CLIENTS": "0.0.0.0:7100",
            "RAFT_SOCKET": self._socket(host),
            "PYTHONPATH": str(ROOT),
        }
        with (self._folder / f"{host}.log").open("a") as log:
            return self._network.start(
                host,
                ["-m", "raft", "serve", "tests.faults.outages.member:make_node"],
                cwd=self._folder,
                env=self._environment | variables,
                stdin=subprocess.DEVNULL,
                stderr=log,
            )

    def _start_client(self, name: str, first: int) -> subprocess.Popen[str]:
        addresses = [f"tcp://{host_name(host)}:7100" for host in HOSTS[first:] + HOSTS[:first]]
        return self._network.start(
            SWITCH,
            ["-m", "tests.faults.outages.client", name, ",".join(addresses)],
            env=self._environment,
            **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE),
        )

    def _socket(self, host: str) -> str:
        return f"unix://{self._folder}/{host}.sock"

    def _leader(self) -> str:
        """Return the leader if all nodes are ready and agree on it, or else ""."""
        leaders = set()
        for host in HOSTS:
            try:
                with RaftClient(self._socket(host)) as client:
                    leaders.add(client.leader_with_id()[1] if client.is_ready(1.0) else "")
            except RaftError:
                return ""
        return leaders.pop() if len(leaders) == 1 else ""


def measure(cluster: OutageCluster, fault: str, trials: int, rng: random.Random) -> bool:
    """Run and report the trials of one fault. Return True if all have met the target."""
    pauses, writes, problems = [], 0, []
    for trial in range(1, trials + 1):
        pause, count, found = cluster.run_trial(f"{fault}-{trial}", fault, rng)
        print(f"  {fault} {trial}: {pause:.1f} s", *found, sep="\n    ", flush=True)
        pauses.append(pause)
        writes, problems = writes + count, problems + found
    print(
        f"{FAULTS[fault]}: median {statistics.median(pauses):.1f} s, longest {max(pauses):.1f} s;"
        f" {trials} trials, {writes:,} writes, {len(problems)} problems",
        flush=True,
    )
    return not problems and max(pauses) <= TARGET


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("faults", nargs="*", help=f"any of {', '.join(FAULTS)} (default: all)")
    parser.add_argument("--trials", type=int, default=20, help="trials for each fault")
    parser.add_argument("--seed", type=int, default=0, help="chooses the moments and the followers")
    parser.add_argument("--keep", type=Path, help="a new folder in which to keep data and logs")
    options = parser.parse_args()
    if not set(options.faults) <= set(FAULTS) or options.trials < 1:
        parser.error(f"give at least one trial, and faults among {', '.join(FAULTS)}")
    if os.geteuid():
        parser.error("network namespaces need root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up after `timeout`, too
    with ExitStack() as opened:
        folder = options.keep or Path(opened.enter_context(tempfile.TemporaryDirectory()))
        folder.mkdir(exist_ok=not options.keep)
        cluster, rng = OutageCluster(folder.resolve(), opened), random.Random(options.seed)
        results = [measure(cluster, each, options.trials, rng) for each in options.faults or FAULTS]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
