"""Find the programs and Python packages of the peers, and report their versions."""

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

from benchmarks.harness.processes import TIMEOUT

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


class Requirements(Protocol):
    """The programs, with the server first, and the Python packages that a system needs."""

    @property
    def programs(self) -> Sequence[str]: ...

    @property
    def packages(self) -> Sequence[str]: ...


class Installation(NamedTuple):
    """A folder that `setup.sh` has filled, or None for PATH and the current interpreter."""

    folder: Path | None

    def python(self, packages: Sequence[str]) -> str:
        if self.folder and packages:
            return str(self.folder / "venv" / "bin" / "python")
        return sys.executable

    def program(self, name: str) -> str:
        path = shutil.which(name, path=self.folder / "servers" / "bin" if self.folder else None)
        if path is None:
            raise NotInstalledError(f"the program {name} is not installed")
        return os.path.abspath(path)

    def versions(self, system: Requirements) -> list[str]:
        """Return the versions of a system's parts, or raise `NotInstalledError`."""
        programs = [self.program(name) for name in system.programs]
        versions = _output([self.python(system.packages), "-c", _PRINT_VERSIONS, *system.packages])
        if programs:
            versions += _output([programs[0], "--version"])[:1]
        return versions

    def report(self, systems: Mapping[str, Requirements]) -> dict[str, list[str]]:
        """Print each system's versions, or why it is skipped. Return the installed ones."""
        versions = {}
        for name, system in systems.items():
            try:
                versions[name] = self.versions(system)
            except NotInstalledError as error:
                print(f"{name} is skipped: {error}")
            else:
                print(f"{name}: {', '.join(versions[name])}")
        return versions


def _output(command: list[str]) -> list[str]:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    except OSError as error:
        raise NotInstalledError(str(error)) from error
    if done.returncode:
        raise NotInstalledError(done.stderr.strip())
    return done.stdout.splitlines()
