"""The benchmark server, extended to track its memory use and its time without leader contact.

The state machine stays small however large its snapshots are, so the process's memory use reflects
that of the library.
"""

import os
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.member import Handlers, main
from raft import Raft

PAGE = os.sysconf("SC_PAGE_SIZE")
SAMPLE_SECONDS = 0.01


class Watch:
    """Samples what changes quickly: memory, and the time since the leader was heard."""

    def __init__(self, node: Raft) -> None:
        self._node = node
        self._start_memory = self._peak_memory = memory()
        self._longest_silence = 0.0

    def begin(self, _: dict[str, Any]) -> None:
        """Look from now on."""
        self._start_memory = self._peak_memory = memory()
        threading.Thread(target=self._run, name="watch", daemon=True).start()

    def _run(self) -> None:
        pause = threading.Event()
        monotonic = self._node._runtime.monotonic
        while True:
            self._peak_memory = max(self._peak_memory, memory())
            contact = self._node.last_contact()
            if contact is not None:
                self._longest_silence = max(self._longest_silence, monotonic() - contact)
            pause.wait(SAMPLE_SECONDS)

    def stats(self, _: dict[str, Any]) -> dict[str, Any]:
        """Return the node's statistics and what was seen."""
        grown = self._peak_memory - self._start_memory
        return {**self._node.stats(), "grown": grown, "silence": self._longest_silence}


def memory() -> int:
    """Return the resident bytes of this process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * PAGE


def orders(node: Raft) -> Handlers:
    """Return what a node does for `test_large_snapshot` alone."""
    node.reload_config(replace(node.reloadable_config(), trailing_logs=10))
    watch = Watch(node)
    return {"watch": watch.begin, "stats": watch.stats}


if __name__ == "__main__":
    main(more=orders)
