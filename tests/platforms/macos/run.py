"""Run a command as on a Mac: `python -m tests.platforms.macos.run COMMAND...`.

The command gets the model of the system calls, a Mac's temporary folder, and its limit of open
files. On a real Mac, it runs unchanged.
"""

import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

MODEL = Path(__file__).parent / "model"
_TMPDIR_BYTES = 56  # of /private/var/folders/xx/<30 letters>/T
_OPEN_FILES = 256  # NOFILE in sys/param.h


@contextmanager
def macos_variables() -> Iterator[dict[str, str]]:
    """Return the variables that put a Python under the model. As on a Mac, /var is a symlink."""
    if sys.platform == "darwin":
        yield {}
        return
    with tempfile.TemporaryDirectory(prefix="", dir="/tmp", ignore_cleanup_errors=True) as root:
        var = Path(root, "private/var")
        name = "T".rjust(_TMPDIR_BYTES - len(f"{var}/"), "x")
        (var / name).mkdir(parents=True)
        Path(root, "var").symlink_to(var)
        paths = filter(None, [str(MODEL), os.environ.get("PYTHONPATH")])
        yield {"PYTHONPATH": os.pathsep.join(paths), "TMPDIR": f"{root}/var/{name}/"}


def main(command: list[str]) -> int:
    if sys.platform != "darwin":
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (_OPEN_FILES, hard_limit))
    with macos_variables() as variables:
        return subprocess.call(command, env=os.environ | variables)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
