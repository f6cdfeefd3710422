"""The systems that the benchmark compares, and where their programs are installed."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

from benchmarks.tasks.settings import TIMEOUT

WORKLOADS = ("tasks", "steps", "start_many", "latency", "wakeups")


class System(NamedTuple):
    """The requirements of a system, and the workloads that it supports."""

    adapter: str  # a module in `adapters`
    workloads: tuple[str, ...]
    programs: tuple[str, ...] = ()  # the server comes first
    packages: tuple[str, ...] = ()


_COMMON = ("tasks", "steps", "latency")
_POSTGRES = ("postgres", "initdb", "pg_isready")
SYSTEMS = {
    "raft3": System("ours", WORKLOADS),
    "celery": System("celery", _COMMON, ("redis-server",), ("celery", "redis")),
    "dbos": System("dbos", _COMMON, _POSTGRES, ("dbos", "psycopg")),
    "procrastinate": System(
        "procrastinate", ("tasks", "start_many", "latency"), _POSTGRES, ("procrastinate", "psycopg")
    ),
    "raft1": System("ours", _COMMON),
    "temporal": System("temporal", _COMMON, ("temporal",), ("temporalio",)),
    "temporal-local": System("temporal", ("steps",), ("temporal",), ("temporalio",)),
}

_PRINT_VERSIONS = """
import importlib.metadata, platform, sys
for name in sys.argv[1:]:
    try:
        print(name, importlib.metadata.version(name))
    except importlib.metadata.PackageNotFoundError:
        sys.exit(f"the Python package {name} is not installed")
print("Python", platform.python_version())
"""


class NotInstalledError(Exception):
    """A program or a Python package of a peer is missing."""


class Installation(NamedTuple):
    """A folder that `setup.sh` has filled, or None for PATH and the current interpreter."""

    folder: Path | None

    def python(self, system: System) -> str:
        if self.folder and system.packages:
            return str(self.folder / "venv" / "bin" / "python")
        return sys.executable

    def program(self, name: str) -> str:
        path = shutil.which(name, path=self.folder / "servers" / "bin" if self.folder else None)
        if path is None:
            raise NotInstalledError(f"the program {name} is not installed")
        return os.path.abspath(path)

    def versions(self, system: System) -> list[str]:
        """Return the versions of a system's parts, or raise `NotInstalledError`."""
        programs = [self.program(name) for name in system.programs]
        versions = _output([self.python(system), "-c", _PRINT_VERSIONS, *system.packages])
        if programs:
            versions += _output([programs[0], "--version"])[:1]
        return versions


def _output(command: list[str]) -> list[str]:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    except OSError as error:
        raise NotInstalledError(str(error)) from error
    if done.returncode:
        raise NotInstalledError(done.stderr.strip())
    return done.stdout.splitlines()
