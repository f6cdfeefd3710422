"""Test how the torture test corrupts a log on disk, and how it undoes the corruption."""

import os
import random
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raft.stores import SegmentLog
from raft.types import Log
from raftsqlite import SQLiteStore
from tests.faults.torture.damage import UNREADABLE, Damage
from tests.faults.torture.servers import Disk, build_faulty_disk

LOGS = [Log(index, 1, data=b'["k0-1", "1.%d"]' % index).sealed() for index in range(1, 21)]


def spoiled(folder: Path, *, has_segments: bool) -> int:
    """Return how many entries are damaged; store them first if there are none."""
    with SQLiteStore(folder / "raft.db") as stable:
        store: Any = SegmentLog(folder / "log", stable) if has_segments else stable
        if not store.last_index():
            for log in LOGS:
                store.store_log(log)
        found = store.get_range(1, len(LOGS), 1 << 20)
        store.close()
        return sum(not log.is_intact() for log in found)


@pytest.mark.parametrize("has_segments", [False, True])
def test_an_entry_is_damaged_until_that_is_undone(tmp_path: Path, has_segments: bool) -> None:
    server: Any = SimpleNamespace(folder=tmp_path, disk=Disk.FINE, start=bool, note=print)
    damaged = Damage(server, random.Random(1))
    assert spoiled(tmp_path, has_segments=has_segments) == 0

    damaged.strike()
    assert spoiled(tmp_path, has_segments=has_segments) == 1

    damaged.undo()
    assert spoiled(tmp_path, has_segments=has_segments) == 0


@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_only_the_block_with_the_mark_cannot_be_read(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"a" * 1500 + UNREADABLE + b"a" * 1500)
    (tmp_path / "disk").write_bytes(bytes([Disk.FINE]))
    program = (
        "import sys\n"
        "from raft.stores.segments import Segment\n"
        "segment = Segment(1, 1, sys.argv[1])\n"
        "data = segment.read_skipping_errors()\n"
        "print(*(place for place, byte in enumerate(data) if not byte))\n"
        "segment.read()\n"
    )

    found = subprocess.run(
        [sys.executable, "-c", program, str(file)],
        env=os.environ
        | {"LD_PRELOAD": str(build_faulty_disk(tmp_path)), "FAULTY_DISK": str(tmp_path / "disk")},
        capture_output=True,
        text=True,
    )

    assert found.stdout.split() == [str(place) for place in range(1024, 1536)]
    assert "Input/output error" in found.stderr
