"""How a data directory is told from an older copy of it (departure 21, older copies).

A server cannot see by itself that its disk was rolled back, but other servers remember what it has
told them. So it divides its life into *runs*, and leaders spread its latest run with their notes.
If others name a run that the directory does not know, the directory is an older copy.

A run begins when a server has a leader, after a start or an election, and again every ten minutes
while commands come. It has a number that rises, so that others know the latest, and 32 bits of
chance: a copy that restarts a few times would catch up with a number.
"""

from __future__ import annotations

from raft.codec import dumps, loads
from raft.engine.context import World
from raft.engine.log.writer import Disk
from raft.engine.state import read_value
from raft.interfaces import StableStore
from raft.types import NO_INDEX, NO_TERM

RUNS_KEY = b"Runs"
COPY_KEY = b"IsCopy"

_CHANCE_BYTES = 4
_KEPT = 100  # runs; an older one is taken for ours
_LONGEST = 600  # election timeouts


def forget_copy(stable: StableStore) -> None:
    """Take the directory for the right one from now on."""
    stable.set(COPY_KEY, b"")


def _number(run: int) -> int:
    return run >> 8 * _CHANCE_BYTES


class Runs:
    """The latest runs of this data directory. Any thread may read what is durable."""

    def __init__(self, world: World, stable: StableStore, disk: Disk) -> None:
        self._world = world
        self._stable = stable
        self._disk = disk
        self._runs: tuple[int, ...] = ()  # durable; replaced as a whole
        self._began = NO_TERM, NO_INDEX, 0.0  # the latest: term, commit index and time
        self.is_copy = False  # that was found out, and nobody counts on it yet

    def load(self) -> None:
        """Read the runs; before the node runs."""
        self._runs = read_value(
            self._stable, RUNS_KEY, lambda data: tuple(map(int, loads(data))), ()
        )
        self.is_copy = read_value(self._stable, COPY_KEY, bool, False)

    def latest(self) -> int:
        """Return the run that others may be told; 0 before the first."""
        return self._runs[-1] if self._runs else 0

    def lacks(self, run: int) -> bool:
        """Tell whether a run that others name is one that this directory has not seen."""
        runs = self._runs
        is_too_old = len(runs) == _KEPT and _number(run) < _number(runs[0])
        return bool(run) and run not in runs and not is_too_old

    def keep_up(self, term: int, commit_index: int) -> None:
        """Begin a run if one is due; main thread, while a leader is known. Nobody waits for it."""
        now, (of_term, of_commit, at) = self._world.runtime.monotonic(), self._began
        is_over = (
            commit_index > of_commit and now - at > _LONGEST * self._world.config.election_timeout
        )
        if term != of_term or is_over:
            self._began = term, commit_index, now
            self._disk.submit("run", self._begin)

    # ---- on the disk thread ----

    def _begin(self, after: int = 0) -> None:
        number = _number(max(after, self.latest())) + 1
        chance = self._world.runtime.random_bytes(_CHANCE_BYTES)
        runs = (*self._runs, number << 8 * _CHANCE_BYTES | int.from_bytes(chance, "big"))[-_KEPT:]
        self._stable.set(RUNS_KEY, dumps(runs))
        self._runs = runs

    def note_copy(self, known: int) -> None:
        """Remember to be a copy, and go on behind the run that others know."""
        self._stable.set(COPY_KEY, b"1")
        self.is_copy = True
        self._begin(known)

    def forget_copy(self) -> None:
        """Clear the mark of an older copy."""
        forget_copy(self._stable)
        self.is_copy = False
