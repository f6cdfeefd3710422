"""One turn of one system: start its servers, workers and producer, and stop them afterwards."""

import dataclasses
import json
import shutil
import signal
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.harness.figures import Figures
from benchmarks.harness.installation import Installation
from benchmarks.harness.processes import (
    TIMEOUT,
    BenchmarkError,
    Process,
    Processes,
    wait_until_ready,
)
from benchmarks.tasks.settings import EXECUTIONS_FILE, FIGURES_FILE, MAX_TASKS, Settings
from benchmarks.tasks.systems import SYSTEMS
from examples.ports import free_address


class Turn:
    """Owns the processes of one system and their temporary folder."""

    def __init__(self, settings: Settings, installation: Installation) -> None:
        self._settings = dataclasses.replace(settings, addresses=[], pids={})
        self._program = installation.program
        self._python = installation.python(SYSTEMS[settings.system].packages)
        self._processes = Processes("bench-tasks-", settings.checkout)
        self.folder = self._processes.folder

    def measure(self) -> dict[str, Figures]:
        """Return the figures of each workload. The folder remains only after an error."""
        try:
            with open(self.folder / EXECUTIONS_FILE, "wb") as file:
                file.truncate(MAX_TASKS)
            self._start_servers()
            for number in range(self._settings.workers):
                self._start_worker(number)
            limit = (TIMEOUT + 5 * self._settings.seconds) * len(self._settings.workloads)
            if self._start_child("producer").wait(limit):
                lines = (self.folder / "producer.log").read_text().splitlines()
                raise BenchmarkError(lines[-1] if lines else "the producer was killed")
            figures: dict[str, Figures] = json.loads((self.folder / FIGURES_FILE).read_text())
        finally:
            self._processes.stop()
        shutil.rmtree(self.folder, ignore_errors=True)
        return figures

    def _start_servers(self) -> None:
        starters: dict[str, Callable[[], None]] = {
            "raft3": lambda: self._start_nodes(3),
            "raft1": lambda: self._start_nodes(1),
            "celery": self._start_redis,
            "dbos": self._start_postgres,
        }
        starters[self._settings.system]()

    def _start_nodes(self, count: int) -> None:
        names = [f"n{number + 1}" for number in range(count)]
        members = ",".join(f"{name}={free_address()}" for name in names)
        command = [self._python, "-m", "raft", "serve", "raft.shared:make_node"]
        for name in names:
            address = f"unix://{self.folder}/{name}.sock"
            self._settings.addresses.append(address)
            own = {"HOST": name, "FOLDER": f"{self.folder}/data/{name}", "RAFT_SOCKET": address}
            self._spawn("servers", command, own | {"MEMBERS": members})

    def _start_redis(self) -> None:
        socket = self.folder / "redis.sock"
        self._settings.addresses.append(str(socket))
        command = [self._program("redis-server"), "--port", "0", "--unixsocket", str(socket)]
        command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always"]
        wait_until_ready(self._spawn("servers", command), socket.exists, "Redis")

    def _start_postgres(self) -> None:
        data = str(self.folder / "postgres")
        self._settings.addresses.append(data)
        user = self._processes.make_postgres_folder(Path(data))
        command = [self._program("initdb"), "--no-sync", "--auth=trust", "--username=bench", data]
        if self._spawn("initdb", command, user=user).wait(TIMEOUT):
            raise BenchmarkError("initdb failed")
        command = [self._program("postgres"), "-D", data, "-k", data, "--listen_addresses="]
        command += ["--max_connections=200", "--shared_buffers=512MB"]
        # Its children have their own process groups. On SIGQUIT, Postgres stops them itself.
        server = self._spawn("servers", command, user=user, stop_signal=signal.SIGQUIT)
        probe = [self._program("pg_isready"), "--quiet", "--host", data]

        def is_ready() -> bool:
            return self._processes.run(probe).returncode == 0

        wait_until_ready(server, is_ready, "Postgres")

    def _start_worker(self, number: int) -> None:
        """Start a worker and wait for it, because a peer's first worker creates the tables."""
        addresses = self._settings.addresses
        variables = {"RAFT_SOCKET": addresses[number % len(addresses)]}
        worker = self._start_child("workers", variables if self._settings.checkout else None)
        wait_until_ready(worker, (self.folder / f"ready-{worker.pid}").exists, "a worker")

    def _start_child(self, role: str, variables: dict[str, str] | None = None) -> Process:
        settings = json.dumps(dataclasses.asdict(self._settings))
        command = [self._python, "-m", "benchmarks.tasks.child", role, settings]
        return self._spawn(role, command, variables)

    def _spawn(
        self,
        role: str,
        command: Sequence[str],
        variables: dict[str, str] | None = None,
        user: str | None = None,
        stop_signal: signal.Signals = signal.SIGKILL,
    ) -> Process:
        process = self._processes.spawn(role, command, variables, user, stop_signal)
        if role in ("servers", "workers"):
            self._settings.pids.setdefault(role, []).append(process.pid)
        return process
