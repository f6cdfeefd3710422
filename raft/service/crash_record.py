"""Counts a node's crashes in a file of its folder, which a clean stop removes.

The file has a line with the time of each start since the last clean stop. It is only a hint for
operators, so it is not synced, and an error is ignored.
"""

import atexit
import os
from contextlib import suppress
from pathlib import Path

_MAX_STARTS = 100


class CrashRecord:
    """The file `raft.starts`. The caller must hold the folder's lock."""

    def __init__(self, folder: Path) -> None:
        self._path, self._pid = folder.absolute() / "raft.starts", os.getpid()

    def record_start(self, now: float) -> tuple[float, ...]:
        """Record this start, and return the times of all starts that have followed a crash."""
        starts = [now]
        with suppress(OSError, ValueError):
            starts = [*map(float, self._path.read_text().split()[-_MAX_STARTS:]), now]
        with suppress(OSError):
            self._path.write_text("".join(f"{each:.0f}\n" for each in starts))
        atexit.register(self.record_stop)  # many programs exit without `shutdown()`
        return tuple(starts[1:])

    def record_stop(self, *, is_clean: bool = True) -> None:
        """Forget the crashes, unless the node has failed."""
        atexit.unregister(self.record_stop)
        if is_clean and os.getpid() == self._pid:
            with suppress(OSError):
                self._path.unlink()
