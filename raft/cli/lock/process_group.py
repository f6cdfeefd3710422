"""A command that runs in a process group of its own, so that all its processes can be signalled.

Only one process group at a time can read the terminal, so the terminal is passed back and forth as
a shell does it.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from raft.cli.lock import watchdog
from raft.errors import RaftError


class Terminal:
    """The controlling terminal of this process. Without one, the methods do nothing."""

    def __init__(self) -> None:
        self._descriptor = -1
        with suppress(OSError):
            self._descriptor = os.open("/dev/tty", os.O_RDWR | os.O_NONBLOCK)

    def foreground(self) -> int | None:
        """Return the process group that may read the terminal, or None if there is no terminal."""
        try:
            return os.tcgetpgrp(self._descriptor)
        except OSError:
            return None

    def is_ours(self) -> bool:
        """Return True if this process is in the foreground."""
        return self.foreground() == os.getpgrp()

    def is_ours_alone(self) -> bool:
        """Return True if this process is a foreground job of its own, not part of a pipeline."""
        return self.foreground() == os.getpid() and os.isatty(0) and os.isatty(1)

    def give_to(self, group: int) -> None:
        """Put a process group in the foreground, even if this process is in the background."""
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
        with suppress(OSError):  # the terminal has hung up, or the group has ended
            os.tcsetpgrp(self._descriptor, group)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def close(self) -> None:
        """Close the terminal's file descriptor."""
        if self._descriptor >= 0:
            os.close(self._descriptor)


class Watchdog:
    """A handle on the process of `raft.cli.lock.watchdog`."""

    def __init__(self) -> None:
        """Start the process, and wait until it is ready."""
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", watchdog.__file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # out of reach of signals for our process group
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._pipe = self._process.stdin.fileno()
        os.set_blocking(self._pipe, False)
        if not self._process.stdout.readline():
            self.close()
            raise RaftError(f"cannot start the watchdog of the command: {watchdog.__file__}")

    def set_group(self, group: int) -> None:
        """Name the process group to kill."""
        self._send(f"group {group}")

    def set_deadline(self, deadline: float) -> None:
        """Set the `THREADS.elapsed` time at which to kill the group."""
        self._send(f"deadline {deadline!r}")

    def _send(self, line: str) -> None:
        with suppress(OSError):  # the watchdog has already fired, or somebody has killed it
            os.write(self._pipe, f"{line}\n".encode())

    def close(self) -> None:
        """End the watchdog without letting it fire."""
        with self._process:
            self._process.kill()
            self._process.wait()


class ProcessGroup:
    """A running command, and the processes that it has started. Used by the main thread only."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        terminal: Terminal,
        guard: Watchdog,
    ) -> None:
        """Start the command. Raise `OSError` if it cannot be executed."""
        # In a script or a pipeline, other processes of our group may need the terminal. The command
        # then gets it only when it tries to use it.
        takes_terminal = terminal.is_ours_alone()

        def prepare_child() -> None:
            guard.set_group(os.getpid())
            if takes_terminal:
                terminal.give_to(os.getpid())

        try:
            # The command needs the caller's descriptors, as for `<(...)` or make's jobserver. Those
            # that Python has opened are closed on exec.
            self._process = subprocess.Popen(
                command, env=environment, close_fds=False, process_group=0, preexec_fn=prepare_child
            )
        except OSError:
            if takes_terminal:
                terminal.give_to(os.getpgrp())
            raise
        self.id = self._process.pid
        self.status: int | None = None
        """The command's exit status once it has exited, or 128 + N if signal N killed it."""
        self.killed_by = 0
        """The signal that killed the command, or 0."""
        self._last_member = self.id  # the process that was last seen alive

    def send_signal(self, number: int) -> None:
        """Send a signal to all processes of the group."""
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.id, number)

    def poll(self) -> int | None:
        """Update `status`. If the command has just been stopped, return the signal that did it."""
        if self.status is None:
            pid, state = os.waitpid(self.id, os.WNOHANG | os.WUNTRACED)
            if pid and os.WIFSTOPPED(state):
                return os.WSTOPSIG(state)
            if pid:
                self._process.returncode = code = os.waitstatus_to_exitcode(state)
                self.status = code if code >= 0 else 128 - code
                self.killed_by = max(0, -code)
        return None

    def is_empty(self) -> bool:
        """Return True if `poll` has seen the command exit, and no other process of it is alive."""
        if self.status is None:
            return False
        try:
            os.killpg(self.id, 0)
        except ProcessLookupError:
            return True
        except PermissionError:
            pass  # the remaining processes belong to another user
        if self._is_alive(self._last_member):
            return False
        # A scan can miss a process that is forked meanwhile, so two scans must agree.
        zombies = self._zombies_if_all_dead()
        return bool(zombies) and zombies == self._zombies_if_all_dead()

    def _zombies_if_all_dead(self) -> list[int]:
        """Return the group's processes if all of them are zombies; otherwise an empty list.

        Zombies still count for `killpg`, and process 1 of a container may never reap them.
        """
        zombies = []
        for pid in (int(path.name) for path in Path("/proc").glob("[0-9]*")):
            if is_alive := self._is_alive(pid):
                self._last_member = pid
                return []
            if is_alive is not None:
                zombies.append(pid)
        return zombies

    def _is_alive(self, pid: int) -> bool | None:
        """Return False for a zombie, and None if /proc does not list `pid` in this group."""
        try:
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            state, group, threads = fields[0], int(fields[2]), int(fields[17])
        except OSError, IndexError:
            return None
        return (state != b"Z" or threads > 1) if group == self.id else None
