"""Start the tests' Python programs by forking a process that has already imported the library.

Starting Python and importing `raft` costs more than most programs of the tests then do. While a
`ForkServer` is installed, `subprocess.Popen` hands it the commands that a fork can run faithfully,
and starts all others as usual. The caller adopts the forked process as its child, so process ids,
signals, pipes, exit statuses and processor times need no relay. Adoption needs Linux.

Forked programs share a hash seed, find the library loaded, and show the server's command line in
/proc. A test for which that matters is marked `fresh`.
"""

import ast
import ctypes
import marshal
import os
import re
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

_SERVER = Path(__file__).with_name("fork_server.py")
_SCRIPT = str(Path(sys.executable).with_name("raft"))
_PR_SET_CHILD_SUBREAPER = 36
_MAX_REQUEST_BYTES = 100_000
# Variables that take effect before a program's first line. The server applies the two exceptions.
_STARTUP_VARIABLE = re.compile(r"PYTHON(?!PATH$|UNBUFFERED$)|LANG|LC_|LD_|TZ$|COVERAGE_")
_OUR_MODULE = re.compile(r"(raft|raftsqlite|tests|examples)\b")
_fork_exec = getattr(subprocess, "_fork_exec", None)


class ForkServer:
    """Owns the server's process, which starts on first use. Any thread may start programs."""

    def __init__(self) -> None:
        self._owner = os.getpid()
        self._lock = threading.Lock()
        self._variables = _startup_variables(os.environ)
        self._prctl = ctypes.CDLL(None).prctl
        self._process: subprocess.Popen[bytes] | None = None
        self._state: list[str] = []
        # A placeholder, so that no test takes the server's socket for a leaked descriptor.
        self._socket = socket.socket(socket.AF_UNIX)

    def install(self, patch: pytest.MonkeyPatch) -> None:
        """Let `subprocess` use this server until `patch` is undone."""
        patch.setattr(subprocess, "_USE_POSIX_SPAWN", False)
        patch.setattr(subprocess, "_fork_exec", self._fork_exec)

    def close(self) -> None:
        """End the server. The programs that it has started belong to their callers."""
        self._socket.close()
        if self._process:
            self._process.kill()
            self._process.wait()

    def _start(self) -> None:
        self._state = _inherited_state()
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.settimeout(None)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", _SERVER],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                cwd="/",
                env=self._variables,
            )

    def _fork_exec(self, *arguments: Any) -> int:
        """Stand in for the function with which `Popen` creates a process, and return its id."""
        command, executables, close_fds, kept_fds, folder, variables = arguments[:6]
        streams = arguments[6], arguments[9], arguments[11]
        restore_signals, new_session, group, *unsupported = arguments[14:]
        is_plain = (
            os.getpid() == self._owner
            and _SERVER not in command
            and executables == (os.fsencode(command[0]),)
            and close_fds
            and len(kept_fds) == 1  # Popen's own pipe for errors
            and restore_signals
            and all(each in (None, -1) for each in unsupported)  # user, groups, umask, preexec_fn
        )
        if is_plain:
            environment = dict(os.environ)
            if variables is not None:
                environment = dict(os.fsdecode(each).split("=", 1) for each in variables)
            request = _describe(list(map(os.fsdecode, command)), folder, environment)
            if request and _startup_variables(environment) == self._variables:
                request |= {"new_session": new_session, "group": group}
                own = [number if fd == -1 else fd for number, fd in enumerate(streams)]
                if pid := self._fork(marshal.dumps(request), own):
                    return pid
        return _fork_exec(*arguments)

    def _fork(self, request: bytes, streams: list[int]) -> int:
        """Return the id of the new child, or 0 if the program needs a fresh interpreter."""
        if len(request) > _MAX_REQUEST_BYTES:
            return 0
        with self._lock:
            is_running = self._process and self._process.poll() is None
            if not is_running or _inherited_state() != self._state:
                self.close()
                self._start()
            # Only for this moment, or the orphans of other programs would stay here as zombies.
            self._prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._socket, [request], streams)
                if reply := self._socket.recv(16):
                    return int(reply)
                raise ConnectionError("the fork server has exited: see the captured stderr")
            except BaseException:
                self.close()  # its next reply would belong to this request
                raise
            finally:
                self._prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _describe(command: list[str], cwd: Any, environment: dict[str, str]) -> dict[str, Any] | None:
    """Return the request that runs `command`, or None unless it is Python with our library."""
    if command[0] == _SCRIPT:
        command = [sys.executable, *command]
    if command[0] != sys.executable:
        return None
    words, flags = command[1:], set()
    while words and words[0] in ("-P", "-u"):
        flags.add(words.pop(0))
    folder = os.path.realpath(os.fsdecode(cwd or "."))
    match words:
        case ["-m" as option, program, *rest] if _OUR_MODULE.match(program):
            first, argv = folder, [option, *rest]
        case ["-c" as option, program, *rest] if _starts_with_library(program):
            first, argv = "", [option, *rest]
        case [script, *_] if not script.startswith("-"):
            option, program = "", os.path.join(folder, script)
            if not os.path.isfile(program):
                return None
            if not _starts_with_library(Path(program).read_text(errors="replace")):
                return None
            first, argv = os.path.dirname(os.path.realpath(program)), words
        case _:
            return None
    if not os.path.isdir(folder):
        return None
    listed = environment["PYTHONPATH"].split(":") if environment.get("PYTHONPATH") else []
    sys_path = [os.path.normpath(os.path.join(folder, each)) for each in listed]
    if "-P" not in flags:
        sys_path.insert(0, first)
    return {
        "command": command,
        "option": option,
        "program": program,
        "argv": argv,
        "folder": folder,
        "environment": environment,
        "sys_path": sys_path,
        "is_unbuffered": "-u" in flags or bool(environment.get("PYTHONUNBUFFERED")),
    }


def _starts_with_library(source: str) -> bool:
    """Return True if the program imports our code before it acts, and ignores sys.modules."""
    if "sys.modules" in source:
        return False
    with suppress(SyntaxError):
        for statement in ast.parse(source).body:
            match statement:
                case ast.Import(names):
                    modules = [alias.name for alias in names]
                case ast.ImportFrom(module):
                    modules = [module or ""]
                case ast.Expr(ast.Constant()):  # a docstring
                    modules = []
                case _:
                    break
            if any(map(_OUR_MODULE.match, modules)):
                return True
    return False


def _startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if _STARTUP_VARIABLE.match(name)}


def _inherited_state() -> list[str]:
    """Return what a child of this thread would inherit, and a fork gets from the server instead."""
    status = Path("/proc/thread-self/status").read_text()
    pattern = r"^(?:Umask|Uid|Gid|SigBlk|SigIgn|Cpus_allowed):.*"
    return [*re.findall(pattern, status, re.MULTILINE), Path("/proc/self/limits").read_text()]
