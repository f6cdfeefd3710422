"""Flip single bits in the files of a stopped store, and check that harmful flips are detected.

    python -m tests.faults.crash.flips --flips N

Each flip is made in a copy of the store's files, which is then opened, read, written to and read
again. A flip is harmless if all data is unchanged, and detected if an error or a checksum mismatch
comes first. Any other flip is silent: an entry, vote or value was lost or altered. The exit status
is 1 if there was a silent flip.

Four stores are tested: a cleanly closed one; one whose process was killed with its last writes in
the write-ahead log; the same without its high-water mark, as a power failure may leave it; and a
`SegmentLog` whose process was killed. Without the mark, nothing protects the last transaction in
the write-ahead log, so silent flips there are counted but are not failures.
"""

import argparse
import logging
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from raft.consensus.state import CLUSTER_ID_KEY, HardState
from raft.errors import RaftError
from raft.testing.contracts import entries
from raftsqlite import SQLiteStore
from tests.faults.crash.disk import Image, read_image, write_image
from tests.faults.crash.run import scratch_parent
from tests.faults.crash.workload import BothStores, State, WrongStateError, state_of

PAGE = 4096
DATABASE, LOG_AHEAD, MARK = "raft.db", "raft.db-wal", "raft.db.mark"
UNGUARDED = "no mark"
SEGMENTS = "log"
HARMLESS, AT_OPEN, ON_READING, SILENT = "harmless", "at open", "on reading", "SILENT"
OUTCOMES = (HARMLESS, AT_OPEN, ON_READING, SILENT)

_KINDS = {0x0D: "table leaf", 0x05: "table interior", 0x0A: "index leaf", 0x02: "index interior"}


def closed_store(folder: Path) -> None:
    """Make a store with pages of every kind, shut down in good order."""
    with _open(folder) as store:
        _fill(store)


def killed_store(folder: Path, target: Path) -> None:
    """Make a copy of a store in use, as it is found when its process was killed."""
    with _open(folder) as store:
        _fill(store)
        store.reopen()  # all that is in the file; what follows is in the write-ahead log
        for first in range(100, 112):
            store.store_logs(entries(first, first, term=3, size=200))
        HardState(4, "n2", "n2:1").save(store)
        store.replace_suffix(110, entries(110, 113, term=4, size=3_000))
        store.store_logs(entries(114, 115, term=4))
        write_image(read_image(folder), target)


def killed_segments(folder: Path, target: Path) -> None:
    """Make a copy of a `SegmentLog` in use, with older segments and its last write confirmed."""
    with BothStores(folder) as store:
        _fill(store)
        store.replace_suffix(90, entries(90, 95, term=3))
        for first in range(96, 108):
            store.store_logs(entries(first, first, term=3, size=200))
        store.maintain()
        write_image(read_image(folder), target)


def _fill(store: Any) -> None:
    store.set(CLUSTER_ID_KEY, b"0123456789abcdef")
    store.store_logs(entries(1, 60, size=900))
    store.store_logs(entries(61, 61, size=10_000))
    store.store_logs(entries(62, 99, term=2, size=150))
    HardState(3, "n1", "n1:1").save(store)
    store.set_uint64(b"number", 2**63 + 7)
    store.delete_range(1, 40)


def _open(folder: Path) -> SQLiteStore:
    return SQLiteStore(folder / DATABASE, low_water_bytes=0)


class Victim:
    """The files of a store, and what they hold."""

    def __init__(
        self, image: Image, scratch: Path, opened: Callable[[Path], Any] | None = None
    ) -> None:
        self.image = image
        self._opened = opened or _open
        self._scratch = scratch
        self._state, outcome = self._use(None)
        assert outcome == HARMLESS

    def flip(self, name: str, bit: int) -> str:
        """Return what comes of one flipped bit of a file."""
        content = bytearray(self.image[name] or b"")
        content[bit // 8] ^= 1 << bit % 8
        write_image(self.image | {name: bytes(content)}, self._scratch)
        return self._use(self._state)[1]

    def _use(self, expected: State | None) -> tuple[State, str]:
        """Open the files, read, write, and read again."""
        if expected is None:
            write_image(self.image, self._scratch)
        state: State = ()
        outcome = AT_OPEN
        try:
            with self._opened(self._scratch) as store:
                outcome = ON_READING
                state = state_of(store)
                if expected is not None and state != expected:
                    return state, SILENT
                last = store.last_index()
                store.store_logs(entries(last + 1, last + 60, size=1_000))  # takes free pages
                store.delete_range(last + 1, last + 60)
                if state_of(store) != state:
                    return state, SILENT
                return state, HARMLESS
        except RaftError, WrongStateError:
            return state, outcome
        finally:
            shutil.rmtree(self._scratch)


def kinds_of_pages(database: bytes) -> list[str]:
    """Return what each page of a database file is for."""
    kinds = [_KINDS.get(database[at], "overflow") for at in range(0, len(database), PAGE)]
    kinds[0], kinds[1] = "first page", "pointer map"
    trunk = _number(database, 32)
    while trunk:
        start = (trunk - 1) * PAGE
        kinds[trunk - 1] = "free trunk"
        for at in range(_number(database, start + 4)):
            kinds[_number(database, start + 8 + 4 * at) - 1] = "free leaf"
        trunk = _number(database, start)
    return kinds


def _number(data: bytes, at: int) -> int:
    return int.from_bytes(data[at : at + 4], "big")


def bits_of(image: Image) -> list[tuple[str, str, int]]:
    """Return all bits that are tried: the kind of place, the file, and the number in it."""
    segments = {name: data for name, data in image.items() if name.startswith(f"{SEGMENTS}/")}
    if segments:  # without most of the room after the end, where nothing can happen
        used = {name: len((data or b"").rstrip(b"\0")) + 99 for name, data in segments.items()}
        return [("segment", name, bit) for name, size in used.items() for bit in range(size * 8)]
    database, wal = image[DATABASE] or b"", image.get(LOG_AHEAD) or b""
    if wal:
        return [("write-ahead log", LOG_AHEAD, bit) for bit in range(len(wal) * 8)]
    kinds = kinds_of_pages(database)
    return [(kinds[bit // 8 // PAGE], DATABASE, bit) for bit in range(len(database) * 8)]


def try_flips(victim: Victim, flips: int, chance: random.Random) -> dict[str, Counter[str]]:
    """Return how often what came of flips, by the kind of place."""
    bits = bits_of(victim.image)
    found: dict[str, Counter[str]] = {}
    for kind, name, bit in chance.sample(bits, min(flips, len(bits))):
        outcome = victim.flip(name, bit)
        found.setdefault(kind, Counter())[outcome] += 1
    return found


def victims(folder: Path) -> dict[str, Victim]:
    """Return a store that was closed, one that was killed, and that one without its mark."""
    closed_store(folder / "closed")
    killed_store(folder / "used", folder / "killed")
    killed = read_image(folder / "killed")
    unmarked = {name: data for name, data in killed.items() if name != MARK}
    images = {"closed": read_image(folder / "closed"), "killed": killed, UNGUARDED: unmarked}
    found = {name: Victim(image, folder / "scratch") for name, image in images.items()}
    killed_segments(folder / "log", folder / "killed log")
    image = read_image(folder / "killed log")
    return found | {SEGMENTS: Victim(image, folder / "scratch", BothStores)}


def main() -> int:
    """Flip bits and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--flips", type=int, default=2_000, help="in each store")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    logging.disable()
    began = time.monotonic()
    failed = False
    print(f"{'':<28}" + "".join(f"{outcome:>12}" for outcome in OUTCOMES))
    with tempfile.TemporaryDirectory(prefix="flips-", dir=scratch_parent()) as folder:
        for name, victim in victims(Path(folder).resolve()).items():
            found = try_flips(victim, arguments.flips, random.Random(arguments.seed))
            for kind, counts in sorted(found.items()):
                print(f"{name + ', ' + kind:<28}" + "".join(f"{counts[o]:>12}" for o in OUTCOMES))
                failed |= bool(counts[SILENT]) and name != UNGUARDED
    print(f"{time.monotonic() - began:.0f} s, seed {arguments.seed}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
