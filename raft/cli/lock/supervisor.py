"""Runs a command under a lock, and ends all of its processes if it is aborted or loses the lock.

The supervisor relays signals and job control, and stops the command's process group before the
lease can pass to another owner. It never waits for the node.
"""

import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from math import inf
from typing import NamedTuple

from raft.cli.lock.process_group import ProcessGroup, Terminal, Watchdog
from raft.runtime import THREADS, QueueEmpty, SimpleQueue
from raft.shared import Lock, LockLostError
from raft.types import escape_unprintable

_EXIT_NOT_EXECUTABLE, _EXIT_NOT_FOUND, _EXIT_SIGNAL_BASE = 126, 127, 128  # as in a shell
_POLL_INTERVAL = 0.05  # maximum seconds between checks of the lease and the process group
_TERM_FRACTION = 0.2  # the command gets SIGTERM when only this fraction of the TTL is left
_KILL_MARGIN = 0.05  # seconds between SIGKILL and the end of the lease
_LEFTOVER_GRACE = 10.0  # default seconds from the exit of an aborted command to SIGKILL
_BACKGROUND_WAIT = 1.0  # seconds to wait for the background processes of a finished command

_ENDING_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
_INTERRUPT_SIGNALS = (signal.SIGINT, signal.SIGQUIT)  # the command may survive these
_TERMINAL_ACCESS_SIGNALS = (signal.SIGTTIN, signal.SIGTTOU)
_HANDLED_SIGNALS = (
    *_ENDING_SIGNALS,
    *_INTERRUPT_SIGNALS,
    *_TERMINAL_ACCESS_SIGNALS,
    *(signal.SIGTSTP, signal.SIGWINCH, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCHLD),
)


class CommandExit(NamedTuple):
    """How a command has ended."""

    status: int
    killed_by: int = 0  # the signal that killed the command, or 0


def supervise(command: Sequence[str], lock: Lock, kill_after: float) -> CommandExit:
    """Run a command under a held lock, and return its exit status once its work has ended.

    Raise `LockLostError` if the command was stopped, or not started, because the lease ran out.
    Call this on the main thread.
    """
    with _queue_signals() as signals, closing(Terminal()) as terminal, closing(Watchdog()) as guard:
        lease = _LeaseClock(lock, guard)
        if not lease.wait_for_renewal():
            raise LockLostError(f"{lock.part} was lost before the command could be started")
        environment = os.environ | {"RAFT_LOCK_TOKEN": str(lock.token)}
        try:
            group = ProcessGroup(command, environment, terminal, guard)
        except OSError as error:
            is_missing = isinstance(error, FileNotFoundError | NotADirectoryError) or not command[0]
            reason = error.strerror if command[0] else "the command is empty"
            _print_notice(f"{command[0] or repr('')}: {reason}")
            return CommandExit(_EXIT_NOT_FOUND if is_missing else _EXIT_NOT_EXECUTABLE)
        try:
            status = _Supervisor(group, lease, terminal, kill_after).run(signals)
            return CommandExit(status, group.killed_by)
        except BaseException:
            while not group.is_empty():
                group.send_signal(signal.SIGKILL)
                THREADS.event().wait(_POLL_INTERVAL)
                group.poll()
            raise


def propagate_ctrl_c() -> None:
    """End this process by SIGINT if it is in the foreground of a terminal; otherwise return.

    After Ctrl-C, bash aborts a script only if the running command died of SIGINT. It takes an exit
    status of 130 to mean that the command has handled the interrupt, and continues.
    """
    with closing(Terminal()) as terminal:
        if terminal.is_ours():
            for stream in filter(None, (sys.stdout, sys.stderr)):
                with suppress(OSError):
                    stream.flush()
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)


@contextmanager
def _queue_signals() -> Iterator[SimpleQueue[int]]:
    """Put the numbers of arriving signals in a queue for the duration of the block."""
    signals: SimpleQueue[int] = SimpleQueue()
    previous = {
        number: signal.signal(number, lambda number, _: signals.put(number))
        for number in _HANDLED_SIGNALS
        # An ignored signal, as under `nohup`, stays ignored here and in the command.
        if signal.getsignal(number) is not signal.SIG_IGN or number == signal.SIGCHLD
    }
    try:
        yield signals
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def _print_notice(text: str) -> None:
    with suppress(OSError):  # the terminal has hung up
        print(f"raft: {escape_unprintable(text)}", file=sys.stderr)


class _LeaseClock:
    """Derives the times for SIGTERM and SIGKILL from a lock, and keeps the watchdog informed."""

    def __init__(self, lock: Lock, guard: Watchdog) -> None:
        self.lock = lock
        self.notice_period = _TERM_FRACTION * lock.ttl
        self._guard = guard
        self._end = lock.until
        guard.set_deadline(self._end)

    def kill_time(self) -> float:
        """Return the `THREADS.elapsed` time at which the command must be killed."""
        # Once the deadline has passed, the watchdog may have fired, so a renewal no longer counts.
        if THREADS.elapsed() < self._end < (until := self.lock.until):
            self._end = until
            self._guard.set_deadline(until)
        return self._end - _KILL_MARGIN

    def is_ending(self) -> bool:
        """Return True if the command must stop, because the lease is lost or nearly over."""
        return self.kill_time() - THREADS.elapsed() <= self.notice_period or not self.lock.is_held()

    def wait_for_renewal(self) -> bool:
        """Wait until enough of the lease is left to let the command run. Return False if lost."""
        while self.is_ending():
            if not self.lock.is_held() or THREADS.elapsed() >= self.kill_time():
                return False
            THREADS.event().wait(_POLL_INTERVAL)
        return True


class _Supervisor:
    """The event loop around one running command. Owned by the main thread."""

    def __init__(
        self, group: ProcessGroup, lease: _LeaseClock, terminal: Terminal, kill_after: float
    ) -> None:
        self._group = group
        self._lease = lease
        self._terminal = terminal
        self._kill_after = kill_after
        self._kill_at = inf  # when the grace period after SIGTERM ends
        self._is_terminating = False
        self._is_lost = False
        self._was_interrupted = False
        self._is_stop_requested = False  # SIGTSTP was relayed, and the command has yet to stop
        self._needs_terminal = False  # the command is stopped until it can have the terminal
        self._has_exited = False
        self._stop_waiting_at = inf

    def run(self, signals: SimpleQueue[int]) -> int:
        """Return the command's exit status once its group is empty, or has only daemons."""
        while True:
            if stop_signal := self._group.poll():
                self._on_command_stopped(stop_signal)
            self._enforce_lease()
            if (status := self._group.status) is not None:
                if not self._has_exited:
                    self._on_command_exited()
                if self._group.is_empty() or not self._waits_for_leftovers(status):
                    break
            elif self._needs_terminal and self._terminal.foreground() in (os.getpgrp(), None):
                self._resume(with_terminal=True)
            left = min(self._kill_at, self._lease.kill_time()) - THREADS.elapsed()
            with suppress(QueueEmpty):
                self._on_signal(
                    signals.get(timeout=min(left, _POLL_INTERVAL) if left > 0 else 0.01)
                )
        if self._is_lost:
            raise LockLostError(
                f"{self._lease.lock.part} was freed or could not be renewed in time, so the"
                " command was stopped"
            )
        return status

    # ---- stopping the command ----

    def _enforce_lease(self) -> None:
        if not self._is_lost and self._lease.is_ending():
            self._is_lost = True
            self._terminate(min(self._kill_after, self._lease.notice_period))
        if self._is_overdue():
            self._group.send_signal(signal.SIGKILL)

    def _is_overdue(self) -> bool:
        return THREADS.elapsed() >= min(self._kill_at, self._lease.kill_time())

    def _terminate(self, grace: float) -> None:
        """Send SIGTERM to the group, once, and schedule SIGKILL in at most `grace` seconds."""
        self._kill_at = min(self._kill_at, THREADS.elapsed() + grace)
        if not self._is_terminating and not self._is_overdue():
            self._group.send_signal(signal.SIGTERM)
            self._group.send_signal(signal.SIGCONT)  # a stopped process could not react
        self._is_terminating = True

    def _on_command_exited(self) -> None:
        self._has_exited = True
        self._stop_waiting_at = THREADS.elapsed() + _BACKGROUND_WAIT
        is_from_keyboard = self._group.killed_by in _INTERRUPT_SIGNALS
        if self._take_terminal_back() and is_from_keyboard and not self._was_interrupted:
            # Only the command got the Ctrl-C. A script that has called us must see it, too.
            os.killpg(os.getpgrp(), self._group.killed_by)

    def _waits_for_leftovers(self, status: int) -> bool:
        """End the processes that an aborted command has left, and return True to wait for them.

        After a normal exit they are left running, because a script may start a daemon on purpose.
        """
        reports_interrupt = status - _EXIT_SIGNAL_BASE in _INTERRUPT_SIGNALS
        was_signalled = self._is_terminating or self._was_interrupted
        if was_signalled or self._group.killed_by or reports_interrupt:
            self._terminate(_LEFTOVER_GRACE if self._kill_after == inf else self._kill_after)
        elif THREADS.elapsed() >= self._stop_waiting_at:
            _print_notice(
                f"warning: the command has left background processes (group {self._group.id}),"
                f" which now run without {self._lease.lock.part}. To keep the lock for them,"
                " end the script with `wait`"
            )
            return False
        return True

    # ---- signals and job control ----

    def _on_signal(self, number: int) -> None:
        if number in _ENDING_SIGNALS:
            self._terminate(self._kill_after)
        elif number in _TERMINAL_ACCESS_SIGNALS and self._take_terminal_back():
            os.killpg(os.getpgrp(), signal.SIGCONT)  # for the pager in `raft lock ... | less`
        elif number == signal.SIGTSTP or number in _TERMINAL_ACCESS_SIGNALS:
            # Stop only after the command has, because a stopped process renews no lease.
            self._is_stop_requested = True
            self._group.send_signal(signal.SIGTSTP)
            if self._has_exited:
                self._suspend(signal.SIGTSTP, os.getpid())
                self._resume(with_terminal=False)
        elif number != signal.SIGCHLD:
            self._was_interrupted |= number in _INTERRUPT_SIGNALS
            self._group.send_signal(number)

    def _on_command_stopped(self, number: int) -> None:
        """Mirror a stop of the command, so that the shell sees its job stop."""
        if self._is_terminating:
            return
        if number in _TERMINAL_ACCESS_SIGNALS:
            self._needs_terminal = True
            if not self._terminal.is_ours():
                self._suspend(number, -os.getpgrp())
        elif self._take_terminal_back():  # only the command got the Ctrl-Z
            self._suspend(signal.SIGTSTP, -os.getpgrp())
            self._resume(with_terminal=True)
        elif self._is_stop_requested:
            self._suspend(signal.SIGTSTP, os.getpid())
            self._resume(with_terminal=self._terminal.is_ours_alone())

    def _suspend(self, number: int, target: int) -> None:
        """Send a stop signal to this process or its group, and return when it is continued."""
        self._is_stop_requested = False
        handler = signal.signal(number, signal.SIG_DFL)
        os.kill(target, number)
        signal.signal(number, handler)

    def _resume(self, *, with_terminal: bool) -> None:
        """Continue the stopped command, unless the lock was lost in the meantime."""
        self._needs_terminal = False
        if self._lease.wait_for_renewal():
            if with_terminal and self._terminal.is_ours():
                self._terminal.give_to(self._group.id)
            self._group.send_signal(signal.SIGCONT)

    def _take_terminal_back(self) -> bool:
        """Return True if the command had the terminal, which now belongs to our process group."""
        if self._terminal.foreground() != self._group.id:
            return False
        self._terminal.give_to(os.getpgrp())
        return True
