"""A developer's folder, and the processes that run in it, on Linux, macOS and Windows."""

import ctypes
import os
import re
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path

from raft import RaftClient

CHECKOUT = Path(__file__).parents[3]
IS_WINDOWS = sys.platform == "win32"
TIMEOUT = 60.0  # seconds; only a failing check waits this long
# Text mode on Windows changes line ends, and takes \x1a for the end of the file.
BINARY = b"a\nb\r\nc\x1ad\r\x00\xff" * 3

JOURNAL = """
    import pickle

    class Journal:
        def __init__(self):
            self.commands = []

        def apply(self, log):
            self.commands.append(bytes(log.data))
            return len(self.commands)

        def query(self, _):
            return list(self.commands)

        def snapshot(self):
            return pickle.dumps(self.commands)

        def restore(self, reader):
            self.commands = pickle.loads(reader.read())
"""

# Windows sends Ctrl-C to all processes of a console, and only at the request of one of them.
_PRESS_CTRL_C = """
import ctypes, sys
kernel = ctypes.WinDLL("kernel32", use_last_error=True)
kernel.FreeConsole()
if not (
    kernel.AttachConsole(int(sys.argv[1]))
    and kernel.SetConsoleCtrlHandler(None, True)
    and kernel.GenerateConsoleCtrlEvent(0, 0)
):
    raise ctypes.WinError(ctypes.get_last_error())
"""


def wait_until(predicate: Callable[[], object], describe: Callable[[], str] = str) -> None:
    give_up = time.monotonic() + TIMEOUT
    while not predicate():
        assert time.monotonic() < give_up, f"timed out\n{describe()}"
        threading.Event().wait(0.02)


def free_addresses(count: int) -> list[str]:
    with ExitStack() as opened:
        servers = [
            opened.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [f"127.0.0.1:{each.getsockname()[1]}" for each in servers]


class Process:
    """A Python process in the background, as if in a terminal of its own."""

    def __init__(self, project: Project, arguments: tuple[str, ...], variables: dict[str, str]):
        self._log = project.folder / f"process-{len(project.processes)}.log"
        # A background run ignores Ctrl-C, and a child would inherit that.
        if IS_WINDOWS:
            ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
        elif signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        with self._log.open("wb") as log:
            self.popen = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=project.folder,
                env=project.variables | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=not IS_WINDOWS,
                creationflags=subprocess.CREATE_NO_WINDOW if IS_WINDOWS else 0,
            )

    def output(self) -> str:
        return self._log.read_text("utf-8", "replace")

    def wait_for(self, text: str, count: int = 1) -> None:
        wait_until(
            lambda: self.output().count(text) >= count or self.popen.poll() is not None, self.output
        )
        assert self.output().count(text) >= count, self.output()

    def press_ctrl_c(self) -> int:
        """Return the exit status."""
        if IS_WINDOWS:
            command = [sys.executable, "-c", _PRESS_CTRL_C, str(self.popen.pid)]
            subprocess.run(command, check=True, timeout=TIMEOUT)
        else:
            os.killpg(self.popen.pid, signal.SIGINT)
        wait_until(lambda: self.popen.poll() is not None, self.output)
        return self.popen.returncode

    def stop(self) -> None:
        """Press Ctrl-C, and check that the process ends cleanly."""
        assert self.press_ctrl_c() == 0, self.output()
        assert not re.search("Traceback|ERROR", self.output()), self.output()

    def kill(self) -> None:
        self.popen.kill()
        self.popen.wait(TIMEOUT)

    def close(self) -> None:
        """Kill the process, and wait until its children have ended too."""
        self.kill()
        print(self.output())  # pytest shows this if the check has failed
        wait_until(self._remove_log)

    def _remove_log(self) -> bool:
        with suppress(PermissionError):  # on Windows, while a process has it open
            self._log.unlink()
        return not self._log.exists()


class Project(ExitStack):
    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder
        self.socket = folder / "data" / "raft.sock"
        self.processes: list[Process] = []
        own = re.compile("RAFT_(?!TEST_SCALE)|PYTEST_(?!DEBUG)|DJANGO_|(HOST|MEMBERS|FOLDER)$")
        self.variables = {name: value for name, value in os.environ.items() if not own.match(name)}
        paths = filter(None, [os.environ.get("PYTHONPATH"), str(CHECKOUT)])
        self.variables["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths))
        self.variables.pop("PYTHONDONTWRITEBYTECODE", None)  # the checks start Python many times
        self.write("journal.py", JOURNAL)

    def write(self, name: str, text: str) -> None:
        (self.folder / name).write_text(textwrap.dedent(text), "utf-8")

    def copy_programs(self, page: str) -> None:
        """Save each program of a page of the manual, under the name in its first line."""
        text = (CHECKOUT / page).read_text("utf-8")
        for program, name in re.findall(r"```python\n(# (\w+\.py)\n.*?)```", text, re.DOTALL):
            self.write(name, program)

    def run(
        self, *arguments: str, stdin: bytes = b"", **variables: str
    ) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self.folder,
            env=self.variables | variables,
            input=stdin,
            capture_output=True,
            timeout=2 * TIMEOUT,
        )

    def python(self, *arguments: str, stdin: bytes = b"", **variables: str) -> str:
        """Run Python, check that it succeeds, and return its output."""
        done = self.run(*arguments, stdin=stdin, **variables)
        output, errors = (each.decode(errors="replace") for each in (done.stdout, done.stderr))
        assert (done.returncode, "Traceback" in errors) == (0, False), output + errors
        return output.replace("\r\n", "\n").strip()

    def raft(self, *arguments: str, stdin: bytes = b"", **variables: str) -> str:
        return self.python("-m", "raft", *arguments, stdin=stdin, **variables)

    def refusal(self, *arguments: str, **variables: str) -> str:
        """Run `raft`, check that it fails without a traceback, and return its message."""
        done = self.run("-m", "raft", *arguments, **variables)
        errors = done.stderr.decode(errors="replace")
        assert (done.returncode, "Traceback" in errors) == (1, False), errors
        return errors

    def start(self, *arguments: str, **variables: str) -> Process:
        process = Process(self, arguments, variables)
        self.processes.append(process)
        self.callback(process.close)
        return process

    def serve(self, *arguments: str, **variables: str) -> Process:
        process = self.start("-m", "raft", "serve", *arguments, **variables)
        process.wait_for("serving node=")
        return process

    def client(self, address: Path | None = None) -> RaftClient:
        return self.enter_context(RaftClient(address or self.socket))
