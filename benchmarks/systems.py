"""The systems that `make bench NAME=apply` compares, and the commands that start their nodes."""

import os
import platform
import shutil
import subprocess
import sys
import sysconfig
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).parent
_BUILD_TIMEOUT = 600.0


@dataclass(frozen=True)
class System:
    """A system to benchmark: its name, and the command that runs one node."""

    name: str
    command: tuple[str, ...]

    def supports(self, operation: str, place: str) -> bool:
        """Return True if the system supports this operation and place (see `bench_apply.Load`)."""
        if self.name.startswith("ours"):
            return True
        return operation in ("apply", "verify_leader", "barrier") and not place


class MissingError(Exception):
    """A dependency of a benchmarked system is unavailable. The message says which one."""


_PYTHON_SYSTEMS = {
    "ours": ("benchmarks.member",),
    "ours, SegmentLog": ("benchmarks.member", "--segment-log"),
    "ours, each process on one core": ("benchmarks.member", "--one-core"),
    "ours, fast set-up": ("benchmarks.member", "--segment-log", "--one-core"),
}
_GO_SYSTEMS = {
    "hashicorp/raft, boltdb": ("--store", "boltdb"),
    "hashicorp/raft, boltdb, 512 a message": ("--store", "boltdb", "--max-append-entries", "512"),
    "hashicorp/raft, wal": ("--store", "wal"),
}
NAMES = (*_PYTHON_SYSTEMS, *_GO_SYSTEMS)
REFERENCE = "hashicorp/raft, boltdb"


def select(wanted: str) -> list[str]:
    """Return the systems that a comma-separated list names.

    A whole name, such as "ours", selects that system alone. Any other item selects all systems
    whose names contain it.
    """
    items = wanted.split(",")
    parts = [item for item in items if item not in NAMES]
    return [name for name in NAMES if name in items or any(part in name for part in parts)]


def describe_python() -> str:
    """Describe the running interpreter, and whether it was compiled with optimizations."""
    arguments = str(sysconfig.get_config_var("CONFIG_ARGS"))
    name = f"{platform.python_implementation()} {platform.python_version()}"
    if "--enable-optimizations" in arguments:
        return f"{name}, compiled with optimizations"
    if sys.base_prefix == "/usr":  # Debian optimizes its build without that configure flag
        return f"{name} of this Linux distribution"
    return f"{name}, compiled without optimizations: a Linux distribution's build is faster"


def slow_disk(delay: float, folder: Path) -> tuple[str, ...]:
    """Return a command prefix that delays every disk sync by `delay` milliseconds."""
    if not delay:
        return ()
    program, compiler = folder / "slow_disk", shutil.which("cc")
    if compiler is None:
        sys.exit("--sync-delay needs a C compiler: install one, such as gcc")
    source = HERE / "slow_disk.c"
    subprocess.run([compiler, "-O2", "-pthread", "-o", program, source], check=True, timeout=60)
    return str(program), f"{delay * 1e3:.0f}"


def prepare(name: str, folder: Path) -> System:
    """Return the named system, first building its executable in `folder` if necessary."""
    if name in _PYTHON_SYSTEMS:
        return System(name, (sys.executable, "-m", *_PYTHON_SYSTEMS[name]))
    program = folder / "hashicorp_member"
    if not program.exists():
        build_go(HERE / "hashicorp", program)
    return System(name, (str(program), *_GO_SYSTEMS[name]))


def build_go(sources: Path, program: Path) -> None:
    """Compile the Go package in `sources`. Raises `MissingError` if Go is missing or the build
    fails.
    """
    go = shutil.which("go")
    if go is None:
        raise MissingError("Go is not installed")
    built = subprocess.run(
        [go, "build", "-o", program, "."],
        cwd=sources,
        env=os.environ | {"CGO_ENABLED": "0"},
        capture_output=True,
        text=True,
        check=False,
        timeout=_BUILD_TIMEOUT,
    )
    if built.returncode:
        raise MissingError(f"go build failed: {built.stderr.strip().splitlines()[-1]}")
