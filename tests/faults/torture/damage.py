"""Corrupt entries in one server's log for the torture test, or make them unreadable.

Both SQLite files and `SegmentLog` files are corrupted. The server may refuse to start if no other
server can have the entries. In that case the original bytes are restored, and no data may be
missing.
"""

import random
import re
from pathlib import Path
from typing import Any

from raft import RaftError
from raft.stores import SegmentLog
from raftsqlite import SQLiteStore
from tests.faults.torture.servers import Disk, ServerProcess

RUNNING_CHANCE = 0.3  # that the server runs on, until somebody needs the entry
COMMAND = re.compile(rb'\["k\d+-\d", "\d+\.\d+"')  # each is written once, so it names its entry
UNREADABLE = b"\xffNO READ"  # `faulty_disk.c` reads no block that has this


class Damage:
    """What was done to one server of a run; the others are whole, so they have what it lacks."""

    def __init__(self, server: ServerProcess, chance: random.Random) -> None:
        self.server = server
        self._chance = chance
        self._done: list[tuple[bytes, bytes]] = []  # what was there, and what has replaced it

    def strike(self) -> None:
        """Flip a bit of an entry that is in the log, or make it unreadable; the server is down."""
        commands = _commands(self.server.folder) if self.server.disk is Disk.FINE else []
        if not commands:
            return
        if self._chance.random() < RUNNING_CHANCE:
            self.server.start()
        before = self._chance.choice(commands)
        after = bytes([before[0] ^ 1 << self._chance.randrange(8)]) + before[1:]
        if self._chance.random() < 0.5:
            after = UNREADABLE + before[len(UNREADABLE) :]
        if sum(_replace(path, before, after) for path in self._files()):
            self.server.note(f"{before!r} is {after!r} on the disk")
            self._done.append((before, after))

    def undo(self) -> None:
        """Give back what was there, wherever it is by now."""
        for path in self._files():
            for before, after in self._done:
                _replace(path, after, before)
        self._done.clear()

    def _files(self) -> list[Path]:
        folder = self.server.folder
        return [path for path in (folder / "raft.db", *folder.glob("log/*")) if path.is_file()]


def _commands(folder: Path) -> list[bytes]:
    """Return the commands in a log; afterwards nothing of it is in SQLite's write-ahead log."""
    if not folder.exists():  # emptied
        return []
    try:
        with SQLiteStore(folder / "raft.db") as stable:
            logs: Any = SegmentLog(folder / "log", stable) if (folder / "log").exists() else stable
            first, last = logs.first_index(), logs.last_index()
            entries = logs.get_range(first, last, 1 << 30) if last else []
            logs.close()
    except RaftError:  # damaged already
        return []
    return [found.group() for log in entries if (found := COMMAND.search(log.data))]


def _replace(path: Path, before: bytes, after: bytes) -> int:
    """Replace bytes by as many others in place; return how often they were there."""
    try:
        with path.open("r+b") as file:
            places = [found.start() for found in re.finditer(re.escape(before), file.read())]
            for place in places:
                file.seek(place)
                file.write(after)
            return len(places)
    except FileNotFoundError:
        return 0
