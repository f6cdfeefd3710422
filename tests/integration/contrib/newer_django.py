"""Run the cache and task test suites with Django 6.

    python -m tests.integration.contrib.newer_django FOLDER

This also runs the released programs that need Django 6 (see tests/released/README.md).

Django 6 needs Python 3.12 or newer. If this interpreter is older, an environment is created in
FOLDER with a newer one, taken from PATH or installed from conda-forge by `micromamba`.

Exit status: 1 if a test failed. Finding no newer Python is a failure only if the environment
variable CI is set.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from importlib.metadata import requires, version
from pathlib import Path

ROOT = Path(__file__).parents[3]
FROM_CONDA_FORGE = ("--override-channels", "--channel", "conda-forge", "python=3.13", "pip")


def runs(program: str | Path, *arguments: str) -> bool:
    """Tell whether a program is there and ends well."""
    if not shutil.which(program):
        return False
    return subprocess.run([program, *arguments], capture_output=True, check=False).returncode == 0


def make_environment(folder: Path) -> bool:
    """Have a newer Python with pip in a folder; False if there is none to be had."""
    if runs(folder / "bin" / "python", "-m", "pip", "--version"):
        return True
    shutil.rmtree(folder, ignore_errors=True)  # of an attempt that was interrupted
    for name in ("python3.15", "python3.14", "python3.13", "python3.12"):
        if runs(name, "-c", "import ensurepip"):
            subprocess.run([name, "-m", "venv", folder], check=True)
            return True
    if not shutil.which("micromamba"):
        return False
    create = ["micromamba", "create", "--yes", "--quiet", "--prefix", folder]
    subprocess.run([*create, *FROM_CONDA_FORGE], check=True)
    return True


def main(folder: Path) -> int:
    """Run the suite, unless the environment of all other tests has Django 6 itself."""
    if int(version("django").partition(".")[0]) >= 6:
        print(f"The other suites have run with Django {version('django')} already.")
        tasks = [sys.executable, "-m", "tests.integration.contrib.suites", "django-tasks"]
        return subprocess.run(tasks, cwd=ROOT, check=False).returncode
    if not make_environment(folder):
        print(
            "Django 6 is not tested: install Python 3.12 or newer, or micromamba", file=sys.stderr
        )
        return int("CI" in os.environ)
    python = folder / "bin" / "python"
    env = os.environ | {"PIP_ROOT_USER_ACTION": "ignore"}  # conda's is no virtual environment
    needed = [each for each in requires("raft-threads") or () if "extra ==" not in each]
    # The suite runs on Django's source archive: most of what is installed is never imported.
    install = [python, "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run([*install, "django>=6,<7", *needed], env=env, check=True)
    suite = [python, "-m", "tests.integration.contrib.suites", "django", "django-tasks"]
    released = [python, "-m", "tests.released.django6"]  # which `make released` could not run
    done = [subprocess.run(each, cwd=ROOT, env=env, check=False) for each in (suite, released)]
    return int(any(each.returncode for each in done))


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]).absolute()))
