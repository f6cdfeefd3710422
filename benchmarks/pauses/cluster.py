"""The servers and the caller of one system, on which one event is repeated."""

import dataclasses
import random
import secrets
import shutil
import signal
import sys
import time
from multiprocessing.connection import Pipe
from typing import Any

from benchmarks.harness.figures import Figures
from benchmarks.harness.installation import Installation
from benchmarks.harness.pipes import receive_result
from benchmarks.harness.processes import TIMEOUT, Process, Processes, wait_for
from benchmarks.pauses.clients import SECRET_FILE
from benchmarks.pauses.events import Event
from benchmarks.web.servers import etcd_commands
from benchmarks.web.settings import OURS, SYSTEMS, Settings
from examples.ports import free_address

# Seconds after a repair until the election timers are like those of a long-running cluster.
_SETTLE_TIME = 1.0
# The range of seconds of writing before the event. It spans two heartbeat intervals.
_LEAD_TIME = (0.05, 0.25)
_EXIT_POLL_INTERVAL = 0.002  # counts toward the pause of a restart


class Cluster:
    """Owns the processes and their folder. Python keeps its byte code in the folder `cache`."""

    def __init__(
        self, settings: Settings, event: Event, installation: Installation, cache: str
    ) -> None:
        self._event = event
        self._processes = Processes("bench-pauses-", settings.checkout)
        self.folder = self._processes.folder
        self.has_failed = False
        addresses = [free_address() for _ in range(event.servers)]
        self._settings = dataclasses.replace(settings, folder=str(self.folder), addresses=addresses)
        self._python = installation.python(SYSTEMS[settings.system].packages)
        # Otherwise, a read-only checkout would be compiled at every restart.
        self._variables = {"PYTHONPYCACHEPREFIX": cache}
        if settings.system == OURS:
            command = [sys.executable, "-m", "raft", "serve", "benchmarks.pauses.node:Versions"]
            self._commands = [command] * event.servers
        else:
            self._commands = etcd_commands(installation.program("etcd"), addresses)
        self._client_addresses = addresses if event.has_all_addresses else []
        if event.has_all_addresses and settings.system == OURS:
            self._client_addresses = [free_address() for _ in addresses]
            (self.folder / SECRET_FILE).touch(0o600)
            (self.folder / SECRET_FILE).write_text(secrets.token_hex(32))
        self._standby: int | None = None
        self._servers: dict[int, Process] = {}
        self._pipe, self._callers_pipe = Pipe()
        self._settled_at = 0.0

    def start(self) -> None:
        """Start the processes, without waiting for them."""
        for host in range(self._event.servers):
            self._start_server(host)
        with self._callers_pipe as pipe:
            command = [self._python, "-m", "benchmarks.pauses.caller", str(pipe.fileno())]
            variables = self._variables | self._settings.to_environment()
            self._processes.spawn("caller", command, variables, pass_fds=[pipe.fileno()])

    def prepare(self, entries: int) -> None:
        """Wait for the servers. If the event is a restart, fill their logs with `entries`."""
        if self._event.is_restart:
            self._ask("fill", self._check(), entries)
        if self._event.has_standby and self._settings.system == OURS:
            leader = self._check()
            self._ask("fill", leader, 1)  # succeeds once the first release is open
            self._standby = (leader + 1) % self._event.servers
            self._servers[self._standby].terminate()
            self._servers[self._standby].wait(TIMEOUT)
            self._start_server(self._standby)
        self._await_health()

    def measure(self) -> Figures:
        """Cause the event while the caller writes. Then repair the cluster, and check its data."""
        # Usually, this time has passed during the turns of the other systems.
        time.sleep(max(0.0, self._settled_at - time.monotonic()))
        event, leader = self._event, self._check()
        followers = [host for host in self._servers if host != leader]
        # If the same node always restarts, it never runs for long enough to take a snapshot.
        own = followers[0] if event.is_restart else random.choice(followers)
        victim = self._servers[own if event.is_restart else leader]
        self._ask("begin", own, self._client_addresses)
        time.sleep(random.uniform(*_LEAD_TIME))

        victim.send_signal(event.signal)
        if event.signal != signal.SIGSTOP:
            wait_for(lambda: victim.poll() is not None, "a server to exit", _EXIT_POLL_INTERVAL)
        if event.is_restart:
            self._start_server(own)
        figures: Figures = self._ask("end")

        if event.signal == signal.SIGSTOP:
            victim.send_signal(signal.SIGCONT)
        elif not event.is_restart:
            self._start_server(leader)
        self._await_health()
        return figures

    def close(self) -> None:
        """Stop the processes. After a failure, the folder with their logs remains."""
        self._processes.stop()
        self._pipe.close()
        if not self.has_failed:
            shutil.rmtree(self.folder, ignore_errors=True)

    def _check(self) -> int:
        return int(self._ask("check", self._standby))

    def _await_health(self) -> None:
        self._check()
        self._settled_at = time.monotonic() + _SETTLE_TIME

    def _start_server(self, host: int) -> None:
        settings = self._settings
        variables = self._variables | {
            "HOST": f"n{host}",
            "MEMBERS": ",".join(f"n{n}={each}" for n, each in enumerate(settings.addresses)),
            "FOLDER": str(self.folder / f"n{host}"),
            "RAFT_SOCKET": f"unix://{settings.socket(host)}",
        }
        if self._event.has_standby:
            variables["RAFT_RELEASE"] = "new" if host == self._standby else "old"
        if self._client_addresses:
            variables |= {"RAFT_CLIENTS": self._client_addresses[host], "SECRET_FILE": SECRET_FILE}
        self._servers[host] = self._processes.spawn(f"n{host}", self._commands[host], variables)

    def _ask(self, *request: object) -> Any:
        self._pipe.send(request)
        return receive_result(self._pipe)
