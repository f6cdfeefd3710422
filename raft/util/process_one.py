"""Lets SIGTERM end the `raft` command while it is still importing, even as process 1.

Linux discards a signal for process 1 unless the process has a handler for it. A container that was
stopped during the imports would keep running until it is killed. The package therefore imports this
module before any other. It has no effect on other programs, or on other process ids.
"""

import os
import signal
import sys
from contextlib import suppress
from typing import NoReturn


def exit_immediately(number: int) -> NoReturn:
    """End the process as the signal's default action would, even if it is process 1."""
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    os._exit(128 + number)


def _is_raft_command() -> bool:
    """Return True for `raft ...`, `python -m raft ...` and `manage.py raft ...`."""
    if sys.argv[:1] == ["-m"]:  # Python is still locating the module
        return sys.orig_argv[-len(sys.argv)] == "raft"
    return "raft" in (*map(os.path.basename, sys.argv[:1]), *sys.argv[1:2])


if os.getpid() == 1 and _is_raft_command() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
    with suppress(ValueError):  # only the main thread can set a handler
        signal.signal(signal.SIGTERM, lambda number, _: exit_immediately(number))
