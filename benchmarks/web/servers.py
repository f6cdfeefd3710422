"""Start the three servers of each system, and wait until they are ready."""

import signal
import sys
from collections.abc import Sequence
from functools import partial

from benchmarks.harness.installation import Installation
from benchmarks.harness.processes import (
    TIMEOUT,
    BenchmarkError,
    Process,
    Processes,
    wait_until_ready,
)
from benchmarks.web.clients import postgres_url
from benchmarks.web.settings import HOSTS, OURS, Settings
from examples.ports import free_address


def etcd_commands(program: str, addresses: Sequence[str]) -> list[list[str]]:
    """Return the command of each member of a cluster that serves clients at `addresses`."""
    peers = {f"n{host}": f"http://{free_address()}" for host in range(len(addresses))}
    members = ",".join(f"{name}={peer}" for name, peer in peers.items())
    commands = []
    for address, (name, peer) in zip(addresses, peers.items(), strict=True):
        url = f"http://{address}"
        command = [program, f"--name={name}", f"--initial-cluster={members}", "--log-level=warn"]
        command += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
        command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        commands.append(command)
    return commands


class Servers:
    """The servers of one turn. `prefix` precedes each server's command, to delay its syncs."""

    def __init__(
        self,
        settings: Settings,
        processes: Processes,
        installation: Installation,
        prefix: Sequence[str],
    ) -> None:
        self._settings = settings
        self._processes = processes
        self._program = installation.program
        self._prefix = prefix
        self.by_host: list[Process] = []
        self.relay: Process | None = None

    def start(self) -> None:
        """Start the servers, and put their addresses into the settings."""
        self._settings.addresses = [free_address() for _ in range(HOSTS)]
        starters = {
            OURS: self._start_nodes,
            "etcd": self._start_etcd,
            "postgres": self._start_postgres,
            "redis": self._start_redis,
        }
        starters[self._settings.system]()

    def _start_nodes(self) -> None:
        settings = self._settings
        if settings.net_delay:
            settings.relays = [free_address() for _ in range(HOSTS)]
            command = [sys.executable, "-m", "benchmarks.web.relay"]
            self.relay = self._processes.spawn("relay", command, settings.to_environment())
        command = [sys.executable, "-m", "raft", "serve", "benchmarks.web.node:make_node"]
        for host in range(HOSTS):
            variables = {"HOST": str(host), "RAFT_SOCKET": f"unix://{settings.socket(host)}"}
            self._spawn(command, settings.to_environment() | variables)
        for host, node in enumerate(self.by_host):
            wait_until_ready(node, settings.socket(host).exists, "a node")

    def _start_etcd(self) -> None:
        urls = [f"http://{address}" for address in self._settings.addresses]
        for command in etcd_commands(self._program("etcd"), self._settings.addresses):
            self._spawn(command)
        for url, server in zip(urls, self.by_host, strict=True):
            probe = [self._program("etcdctl"), f"--endpoints={url}", "--write-out=json"]
            is_ready = partial(self._prints, [*probe, "endpoint", "health"], '"health":true')
            wait_until_ready(server, is_ready, "etcd")

    def _start_postgres(self) -> None:
        data = self._processes.folder / "postgres"
        user = self._processes.make_postgres_folder(data)
        folders = [str(data / str(host)) for host in range(HOSTS)]
        initdb = [self._program("initdb"), "--no-sync", "--auth=trust", "--username=bench"]
        steps = [[*initdb, folders[0]]]
        for folder in folders[1:]:  # a copy of a stopped primary is a valid base backup
            steps += [["cp", "-a", folders[0], folder], ["touch", f"{folder}/standby.signal"]]
        for step in steps:
            if self._processes.spawn("initdb", step, user=user).wait(TIMEOUT):
                raise BenchmarkError(f"{step[0]} failed")
        primary = postgres_url(self._settings)
        for folder, address in zip(folders, self._settings.addresses, strict=True):
            host, port = address.split(":")
            command = [self._program("postgres"), "-D", folder, "-h", host, "-p", port, "-k", ""]
            command += ["--synchronous_standby_names=ANY 1 (*)", f"--primary_conninfo={primary}"]
            command += ["--wal_retrieve_retry_interval=100"]
            # Its children have their own process groups. On SIGQUIT, Postgres stops them itself.
            self._spawn(command, user=user, stop_signal=signal.SIGQUIT)
        psql = [self._program("psql"), primary, "-Atc"]
        standbys = [*psql, "SELECT sync_state FROM pg_stat_replication"]
        is_ready = partial(self._prints, standbys, "quorum", HOSTS - 1)
        wait_until_ready(self.by_host[0], is_ready, "Postgres")
        self._processes.run([*psql, "CREATE TABLE kv (k bytea PRIMARY KEY, v bytea)"])

    def _start_redis(self) -> None:
        primary = self._settings.addresses[0].split(":")
        for number, address in enumerate(self._settings.addresses):
            (self._processes.folder / f"n{number}").mkdir()
            host, port = address.split(":")
            command = [self._program("redis-server"), "--bind", host, "--port", port]
            command += ["--dir", f"n{number}", "--save", "", "--repl-diskless-sync-delay", "0"]
            command += ["--appendonly", "yes", "--appendfsync", "always"]
            self._spawn([*command, "--replicaof", *primary] if number else command)
        info = [self._program("redis-cli"), "-h", primary[0], "-p", primary[1], "info"]
        is_ready = partial(self._prints, info, "state=online", HOSTS - 1)
        wait_until_ready(self.by_host[0], is_ready, "Redis")

    def _prints(self, command: Sequence[str], text: str, times: int = 1) -> bool:
        return self._processes.run(command).stdout.count(text) == times

    def _spawn(
        self,
        command: Sequence[str],
        variables: dict[str, str] | None = None,
        user: str | None = None,
        stop_signal: signal.Signals = signal.SIGKILL,
    ) -> None:
        command = [*self._prefix, *command]
        self.by_host.append(self._processes.spawn("servers", command, variables, user, stop_signal))
