"""Hosts that are installed and operated with the text of the manual, each in a temporary folder.

The manual's paths move into that folder, and its addresses become free loopback ports. Git and the
shell are real. This process takes the place of systemd: it starts the unit's command, and serves
the calls of a stand-in for `systemctl`. It restarts nothing, so a node that exits fails the test.
"""

import configparser
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import textwrap
import time
from pathlib import Path

from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host

_CODE = re.compile(r"```\w*\n(.*?) *```|`([^`]+)`", re.DOTALL)
_SYSTEM_PATH = re.compile(r"(?<![\w/.])/(?=(?:srv|etc|var|run|usr/local)/)")
_ADDRESS = re.compile(r"10\.0\.0\.(\d):7000")
_COMMAND_TIMEOUT = 2 * WAIT_TIMEOUT
_STAND_INS = {
    "/usr/local/bin/sudo": 'exec "$@"',
    "/usr/local/bin/sync": "",  # would wait for the files of all other tests
    "/usr/local/bin/timeout": 'shift; exec "$@"',  # would leave the group that `shell` ends
    "/usr/local/bin/systemctl": 'echo "$@" > /run/next && mv /run/next /run/systemctl\n'
    "while [ -e /run/systemctl ]; do sleep 0.05; done",
    "/srv/shop/.venv/bin/activate": "PATH=/srv/shop/.venv/bin:$PATH",
    "/srv/shop/.venv/bin/raft": 'exec "$PYTHON" -P -m raft "$@"',
}
ENVIRONMENT = {
    **{name: value for name, value in os.environ.items() if not name.startswith(("RAFT_", "GIT_"))},
    "PYTHON": sys.executable,
    "PYTHONPATH": str(ROOT),
    "GIT_CONFIG_GLOBAL": os.devnull,
    "GIT_CONFIG_SYSTEM": os.devnull,
}


class Section:
    """A section of the manual, which a test must follow from top to bottom."""

    def __init__(self, page: str, heading: str) -> None:
        self._name = f"{page}, {heading}"
        self._rest = (ROOT / "docs" / page).read_text().partition(f"# {heading}\n")[2]
        self._rest = self._rest.partition("\n##")[0]

    def code(self, start: str) -> str:
        """Return the next block or span of code that begins with `start`."""
        for found in _CODE.finditer(self._rest):
            text = textwrap.dedent(found[1]) if found[1] else " ".join(found[2].split())
            if text.startswith(start):
                self._rest = self._rest[found.end() :]
                return text
        raise AssertionError(f"{self._name} has no further code that begins with {start!r}")

    def example(self, path: str) -> str:
        """Read on to the name of a file in `examples/`, and return that file's text."""
        return (ROOT / self.code(f"examples/{path}")).read_text()

    def says(self, words: str) -> None:
        """Read on to these words: a step that has no command, or a warning."""
        found = re.search(r"\s+".join(map(re.escape, words.split())), self._rest)
        assert found, f"{self._name} does not go on to say {words!r}"
        self._rest = self._rest[found.end() :]


class ManualHost(Host):
    """A machine with the files of docs/install.md. Its process is the service of the node."""

    def __init__(self, folder: Path, name: str, addresses: dict[str, str]) -> None:
        self.folder, self.name, self._addresses = folder, name, addresses
        self.log = folder / "journal"
        self.process = None

    def install(self, origin: Path, members: list[str], *, has_application: bool) -> None:
        """Install the application that `origin` has, and start the service."""
        self.shell('git clone --quiet "$1" /srv/shop && mkdir -p /run/ /var/tmp/', str(origin))
        for path, script in _STAND_INS.items():
            self._save(path, f"#!/bin/sh\n{script}\n")

        steps = Section("install.md", "Install")
        self._save(re.search(r"/etc/\S+", steps.code("sudo install -D"))[0], "5e" * 32)
        self._variables_file, variables = steps.code("/etc/"), steps.code("RAFT_APP=")
        if not has_application:
            variables = re.sub("RAFT_APP=.*\n", "", variables)
        self._save(self._variables_file, variables.replace("'n1'", f"'{self.name}'"))
        self.set_members(members)
        self.shell(steps.code("sudo install").replace("-o shop", f"-o {os.getuid()}"))
        self._login = steps.code("cd ")

        steps = Section("install.md", "Deploy new code")
        script = steps.example("deploy/deploy-node")
        self._save(steps.code("/usr/local/bin/"), script)
        steps = Section("install.md", "Run the node as a service")
        unit = steps.example("deploy/shop-raft.service")
        self._unit, enable = steps.code("/etc/systemd/"), steps.code("systemctl enable")
        self._save(self._unit, unit)
        self.shell(enable)

    def set_members(self, names: list[str]) -> None:
        path = self.path(self._variables_file)
        members = ",".join(f"{name}={self._addresses[name]}" for name in names)
        path.write_text(re.sub("MEMBERS=.*", f"MEMBERS='{members}'", path.read_text()))

    def _localize(self, text: str) -> str:
        text = _ADDRESS.sub(lambda found: self._addresses[f"n{found[1]}"], text)
        assert "10.0.0." not in text, f"an address would leave this machine: {text}"
        return _SYSTEM_PATH.sub(f"{self.folder}/", text)

    def path(self, path: str) -> Path:
        """Return where this host has a path of the manual."""
        assert _SYSTEM_PATH.match(path), f"{path} would be outside the host's folder"
        return Path(self._localize(path))

    def _save(self, path: str, text: str) -> None:
        file = self.path(path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch(0o700)
        file.write_text(self._localize(text))

    # ---- the operator ----

    def run(self, commands: str, *, check: bool = True) -> str:
        """Run commands with the service's directory and variables, and return their output."""
        return self.shell(self._login + commands, check=check)

    def shell(self, commands: str, *arguments: str, check: bool = True) -> str:
        """Run commands in a new shell, and return their output. With `check`, all must succeed."""
        output, deadline = self.folder / "output", time.monotonic() + _COMMAND_TIMEOUT
        with output.open("w") as file:
            shell = subprocess.Popen(
                ["sh", "-ec", self._localize(commands), "sh", *arguments],
                cwd=self.folder,
                env=ENVIRONMENT | {"PATH": f"{self.path('/usr/local/bin')}:{os.environ['PATH']}"},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        try:
            while shell.poll() is None:
                assert time.monotonic() < deadline, f"{self.name}: timed out in {commands}"
                self._serve_systemctl()
                time.sleep(0.02)
        finally:
            if shell.poll() is None:
                os.killpg(shell.pid, signal.SIGTERM)
                shell.wait()
            print(f"{self.name}$ {commands.splitlines()[-1]}\n{output.read_text()}")
        assert not (check and shell.returncode), f"{self.name}: {commands}\n{output.read_text()}"
        return output.read_text()

    # ---- systemd ----

    def _serve_systemctl(self) -> None:
        if (request := self.path("/run/systemctl")).exists():
            action, _, unit = request.read_text().strip().rpartition(" ")
            assert unit == Path(self._unit).stem
            is_running = self.process is not None and self.process.poll() is None
            if not (action == "start" and is_running):
                actions = {"enable --now": self.boot, "start": self.boot, "stop": self.stop_service}
                actions[action]()
            request.unlink()

    def stop_service(self) -> None:
        assert self.stop() == 0, self.output()

    def boot(self) -> None:
        """Start the service as its unit says, and wait for its notification."""
        assert self.process is None or self.process.poll() is not None
        unit = configparser.ConfigParser(interpolation=None)
        unit.read(self.path(self._unit))
        service = unit["Service"]
        for parent, key in ("/var/lib/", "StateDirectory"), ("/run/", "RuntimeDirectory"):
            self.path(parent + service[key]).mkdir(parents=True, exist_ok=True)
        lines = shlex.split(Path(service["EnvironmentFile"]).read_text())
        self.environment = ENVIRONMENT | dict(line.split("=", 1) for line in lines)
        self.address = self.environment["RAFT_SOCKET"]
        self.directory = Path(service["WorkingDirectory"])
        command = shlex.split(service["ExecStart"])
        self._command = ["sh", "-c", 'cd "$0" && exec "$@"', str(self.directory), *command]

        (notify := self.path("/run/notify")).unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
            listener.bind(str(notify))
            listener.setblocking(False)
            self.start(NOTIFY_SOCKET=str(notify))
            self.wait_for(lambda: b"READY=1" in listener.recv(4096), "its notification")
