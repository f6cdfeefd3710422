"""Three hosts that are set up as in docs/install.md, and the events that happen to them."""

import re
import secrets
import shlex
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from multiprocessing import Pipe
from pathlib import Path
from typing import Any

from benchmarks.deployments.seats import DataclassSeats
from benchmarks.harness.figures import Figures
from benchmarks.harness.pipes import receive_result
from benchmarks.harness.processes import (
    TIMEOUT,
    BenchmarkError,
    Process,
    Processes,
    wait_for,
    wait_until_ready,
)
from examples.ports import free_address
from raft import RaftClient, RaftError

_NAMES = ("n1", "n2", "n3")
_RAFT = [sys.executable, "-m", "raft"]
_FILES = {
    "shop.py": "from benchmarks.deployments.seats import machine\n",
}
_IDLE_SECONDS = 2.0
_MARGIN = 0.3  # seconds of load before and after an event
_RETURN_TIMEOUT = 5.0  # seconds for the clients to return to their first address
# Stands in for `sudo systemctl ACTION`: it creates a file, which `Host.deploy` removes when done.
_SUDO = 'sudo() { touch "$HOME/$2"; while [ -e "$HOME/$2" ]; do sleep 0.05; done; }\n'


def _git(processes: Processes, folder: str, *arguments: str) -> str:
    author = ["-c", "user.name=benchmark", "-c", "user.email=benchmark@localhost"]
    done = processes.run(["git", "-C", str(processes.folder / folder), *author, *arguments])
    if done.returncode:
        raise BenchmarkError(f"git failed: {done.stderr}")
    return done.stdout.strip()


def _expect_success(process: Process, name: str) -> None:
    wait_for(lambda: process.poll() is not None, name)
    if process.returncode:
        raise BenchmarkError(f"{name} exited with status {process.returncode}")


class Host:
    """A node with its own checkout of the application, and a client process."""

    def __init__(self, processes: Processes, name: str, library: str, members: str) -> None:
        self.name, self._processes, self.port = name, processes, free_address()
        self.socket = processes.folder / f"{name}.sock"
        self.admin = RaftClient(self.socket)
        self.stops = 0
        self._code = str(processes.folder / f"{name}-code")
        _git(processes, "shop", "worktree", "add", "--detach", self._code)
        self._variables = {
            "PYTHONPATH": f"{library}:{self._code}",
            "RAFT_APP": "shop:machine",
            "STATE": "dataclass",
            "HOST": name,
            "MEMBERS": members,
            "SECRET_FILE": "secret",
            "FOLDER": str(processes.folder / name),
            "RAFT_SOCKET": str(self.socket),
            "RAFT_CLIENTS": self.port,
        }
        self._node: Process | None = None

    def start(self) -> None:
        """Start the node unless it runs, and wait for its socket, as `systemctl start` does."""
        if self._node is None:
            self._node = self._processes.spawn(self.name, [*_RAFT, "serve"], self._variables)
        wait_until_ready(self._node, self.socket.exists, self.name)

    def stop(self) -> None:
        if self._node is not None:
            self._node.terminate()
            _expect_success(self._node, self.name)
            self._node = None
            self.stops += 1

    def is_active(self) -> bool:
        """Return True if the node is ready, and applies commands itself."""
        with suppress(RaftError, TimeoutError):
            return self.admin.is_ready(1) and self.admin.stats()["release_state"] == "active"
        return False

    def start_caller(self, addresses: str) -> None:
        self._pipe, other_end = Pipe()
        with other_end:
            descriptor = other_end.fileno()
            command = [sys.executable, "-m", "benchmarks.routine.caller", str(descriptor)]
            variables = {"RAFT_SOCKET": addresses, "SECRET_FILE": "secret"}
            self._processes.spawn(f"{self.name}-caller", command, variables, pass_fds=[descriptor])

    def ask_caller(self, method: str) -> Any:
        self._pipe.send((method,))
        return receive_result(self._pipe)

    def back_up(self) -> None:
        command = [*_RAFT, "backup", "--socket", str(self.socket), "backup.raft"]
        _expect_success(self._processes.spawn("backup", command), "raft backup")
        (self._processes.folder / "backup.raft").unlink()

    def restart(self) -> None:
        self.stop()
        self.start()

    def deploy(self, script: str) -> None:
        """Run the manual's script with this host's paths, and act as its systemd."""
        folder = self._processes.folder
        variables = "".join(f"{i}={shlex.quote(value)}\n" for i, value in self._variables.items())
        (folder / "raft.env").write_text(variables)
        (folder / "unit").write_text(f"ExecStart={' '.join(_RAFT)} serve\n")
        paths = {
            "/etc/shop/raft.env": str(folder / "raft.env"),
            "/etc/systemd/system/shop-raft.service": str(folder / "unit"),
            "/var/tmp": str(folder),
            "/srv/shop/.venv/bin/raft": shlex.join(_RAFT),
            "/srv/shop-node": self._code,
            "/srv/shop": str(folder / "shop"),
            "/run/shop/raft.sock": str(self.socket),
        }
        script = re.sub("|".join(map(re.escape, paths)), lambda found: paths[found[0]], script)
        shell = self._processes.spawn("deploy", ["sh", "-c", _SUDO + script])

        def serve_script() -> bool:
            for request, action in {
                folder / "stop": self.stop,
                folder / "start": self.start,
            }.items():
                if request.exists():
                    action()
                    request.unlink()
            return shell.poll() is not None

        wait_for(serve_script, "the deployment script")
        _expect_success(shell, "the deployment script")


class Cluster:
    """Three hosts whose nodes and clients import the library from the checkout `library`."""

    def __init__(self, stack: ExitStack, processes: Processes, library: str) -> None:
        self._processes, self._library = processes, library
        secret, self._shop = processes.folder / "secret", processes.folder / "shop"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        _git(processes, ".", "init", "shop")
        for name, text in _FILES.items():
            (self._shop / name).write_text(text)
        self._commit_view()
        members = ",".join(f"{name}={free_address()}" for name in _NAMES)
        self._hosts = [Host(processes, name, library, members) for name in _NAMES]
        for host in self._hosts:
            stack.enter_context(host.admin)

    def start(self, megabytes: int, *, uses_socket: bool) -> None:
        """Start the nodes and the clients' processes, and fill the state."""
        ports = [f"tcp://{host.port}" for host in self._hosts]
        for number, host in enumerate(self._hosts):
            own_first = ",".join(ports[number:] + ports[:number])
            host.start_caller(str(host.socket) if uses_socket else own_first)
            host.start()
        self._wait_for_nodes()
        for _ in range(megabytes):
            self.leader().admin.call(DataclassSeats.add_megabyte.encode(), TIMEOUT)
        self._wait_for_nodes()

    def leader(self) -> Host:
        return self._hosts[_NAMES.index(self._hosts[0].admin.wait_for_leader(TIMEOUT)[1])]

    def follower(self) -> Host:
        return self._hosts[self._hosts.index(self.leader()) - 1]

    def deploy_view(self) -> None:
        """Commit a change to a view, and run the library's own deployment script on each host."""
        script = Path(self._library, "examples", "deploy", "deploy-node").read_text()
        self._commit_view()
        for host in self._hosts:
            host.deploy(script)

    def measure(self, event: str) -> Figures:
        """Run an event under load, until the nodes have caught up and the clients are back."""
        for host in self._hosts:
            host.stops = 0
            host.ask_caller("begin")
        time.sleep(_MARGIN)
        EVENTS[event](self)
        self._wait_for_nodes()
        deadline = time.monotonic() + _RETURN_TIMEOUT
        wait_for(lambda: not self._clients_away() or time.monotonic() > deadline, "clients", 0.2)
        time.sleep(_MARGIN)
        figures: Figures = {"away": self._clients_away()}
        figures["restarts"] = sum(host.stops for host in self._hosts)
        callers = [host.ask_caller("end") for host in self._hosts]
        for key in ("requests", "failed", "lost"):
            figures[key] = sum(each[key] for each in callers)
        return figures | {"ms": max(each["ms"] for each in callers)}

    def _commit_view(self) -> None:
        with open(self._shop / "views.py", "a") as views:
            views.write("# one more change\n")
        _git(self._processes, "shop", "add", ".")
        _git(self._processes, "shop", "commit", "--message=Change a view")

    def _wait_for_nodes(self) -> None:
        for host in self._hosts:
            wait_for(host.is_active, f"the node of {host.name}")
            host.admin.read_barrier(TIMEOUT).result()

    def _clients_away(self) -> int:
        return sum(host.ask_caller("current_node") != host.name for host in self._hosts)


EVENTS: dict[str, Callable[[Cluster], object]] = {
    "idle": lambda _: time.sleep(_IDLE_SECONDS),
    "snapshot-follower": lambda cluster: cluster.follower().admin.snapshot(),
    "snapshot-leader": lambda cluster: cluster.leader().admin.snapshot(),
    "backup": lambda cluster: cluster.follower().back_up(),
    "restart-follower": lambda cluster: cluster.follower().restart(),
    "restart-leader": lambda cluster: cluster.leader().restart(),
    "commit-view": Cluster.deploy_view,
}
