"""A status line on the terminal for commands that take long, such as backup and restore."""

import argparse
import shutil
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from raft.runtime import THREADS
from raft.snapshots.archive import Progress

_REFRESH_INTERVAL = 1.0  # seconds between updates; a quicker command shows nothing
_ERASE_LINE = "\r\x1b[K"


class StatusLine:
    """A status line. The command's thread sets its text, and another thread displays it."""

    def __init__(self) -> None:
        self.text = "starting"

    def track(self, before: str, during: str, after: str) -> Progress:
        """Show `before`, and return a callback that shows `during` with counts and then `after`."""
        self.text = before

        def update(done: int, total: int) -> None:
            if done >= total:
                self.text = after
            else:
                megabytes = f"{done / 1e6:,.0f} of {total / 1e6:,.0f} MB"
                self.text = f"{during}: {megabytes}, {100 * done // total}%"

        return update

    def warn(self, text: str) -> None:
        """Print a warning on stderr, above the status line."""
        if sys.stderr is not None:
            print(f"{_ERASE_LINE * sys.stderr.isatty()}raft: warning: {text}", file=sys.stderr)


@contextmanager
def show_progress(options: argparse.Namespace) -> Iterator[StatusLine]:
    """Display a status line on stderr during the block, and erase it afterwards.

    Displays nothing with `--quiet` or `--json`, or if stderr is not a terminal.
    """
    line, done = StatusLine(), threading.Event()
    if options.quiet or options.json or sys.stderr is None or not sys.stderr.isatty():
        yield line
        return
    thread = threading.Thread(target=_display, args=(line, done), name="raft-progress", daemon=True)
    thread.start()
    try:
        yield line
    finally:
        done.set()
        thread.join(_REFRESH_INTERVAL + 1)  # a terminal that is paused blocks the thread


def _display(line: StatusLine, done: threading.Event) -> None:
    started_at, text = THREADS.monotonic(), ""
    with suppress(OSError):  # a closed terminal must not affect the command
        while not done.wait(_REFRESH_INTERVAL):
            text = f"{line.text} ({THREADS.monotonic() - started_at:.0f} s)"
            width = shutil.get_terminal_size().columns - 1  # a wrapped line cannot be erased
            print(_ERASE_LINE + text[:width], end="", file=sys.stderr, flush=True)
        if text:
            print(_ERASE_LINE, end="", file=sys.stderr, flush=True)
