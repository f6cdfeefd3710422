"""Start the processes of one system in a temporary folder, wait for them, and stop them."""

import argparse
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

Process = subprocess.Popen[bytes]

TIMEOUT = 90.0  # seconds
THIS_CHECKOUT = Path(__file__).resolve().parents[2]


class BenchmarkError(Exception):
    """A system did not start, did not finish in time, or returned a wrong result."""


class Processes:
    """Owns processes and their working directory. `checkout` is the library that they import."""

    def __init__(self, prefix: str, checkout: str) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix=prefix))
        self._started: list[tuple[Process, signal.Signals]] = []
        # Nothing is inherited, because the environment may name a proxy or a real cluster.
        self._environment = {"PATH": os.defpath, "HOME": str(self.folder), "LANG": "C.UTF-8"}
        if checkout:
            self._environment["PYTHONPATH"] = checkout
        # The working directory precedes PYTHONPATH, so other checkouts run this benchmark too.
        (self.folder / "benchmarks").symlink_to(THIS_CHECKOUT / "benchmarks")

    def spawn(
        self,
        role: str,
        command: Sequence[str],
        variables: dict[str, str] | None = None,
        user: str | None = None,
        stop_signal: signal.Signals = signal.SIGKILL,
        pass_fds: Sequence[int] = (),
    ) -> Process:
        """Start a process in its own session. Its output goes to the log file of its role."""
        with open(self.folder / f"{role}.log", "ab") as log:
            process = subprocess.Popen(
                command,
                cwd=self.folder,
                env=self._environment | (variables or {}),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                user=user,
                pass_fds=pass_fds,
                start_new_session=True,
            )
        self._started.append((process, stop_signal))
        return process

    def run(self, command: Sequence[str]) -> subprocess.CompletedProcess[str]:
        """Run a short command, such as a health check, and capture its output."""
        return subprocess.run(
            command, env=self._environment, capture_output=True, text=True, timeout=TIMEOUT
        )

    def make_postgres_folder(self, path: Path) -> str | None:
        """Create a folder for Postgres. Return the user to run it as, or None for this user."""
        path.mkdir(0o700)
        if os.geteuid() != 0:
            return None
        self.folder.chmod(0o711)
        shutil.chown(path, "nobody")  # Postgres refuses to run as root
        return "nobody"

    def stop(self) -> None:
        """Stop all processes and wait for them. The folder remains."""
        for process, stop_signal in reversed(self._started):
            if process.poll() is None:
                os.killpg(process.pid, stop_signal)
        for process, _ in self._started:
            process.wait(TIMEOUT)


def wait_for[T](find: Callable[[], T | None], what: str, interval: float = 0.05) -> T:
    """Poll `find` and return its first true result. Raise `BenchmarkError` after `TIMEOUT`."""
    deadline = time.monotonic() + TIMEOUT
    while not (found := find()):
        if time.monotonic() > deadline:
            raise BenchmarkError(f"timed out after {TIMEOUT:g} s while waiting for {what}")
        time.sleep(interval)
    return found


def wait_until_ready(process: Process, is_ready: Callable[[], bool], name: str) -> None:
    """Poll `is_ready`. Raise `BenchmarkError` if the process exits first."""
    wait_for(lambda: process.poll() is not None or is_ready(), name)
    if process.returncode is not None:
        raise BenchmarkError(f"{name} exited with status {process.returncode}")


def checkout_folder(text: str) -> str:
    """Parse an argument that names a checkout of this library, and return its absolute path."""
    if not Path(text, "raft", "__init__.py").is_file():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of this library")
    return str(Path(text).resolve())
