"""The copy of a server's stores that a recovery keeps, in `<base>/before-recovery-<number>`.

The copy has the layout of a data directory. It is assembled under another name, so a folder with
this name is always complete. Each recovery takes the next number, and none is ever deleted.
"""

import os
import re
import shutil
from collections.abc import Sequence
from pathlib import Path

from raft.interfaces import WithRecoveryCopy
from raft.snapshots.lost_entries import COMMIT_RECORD_FILE
from raft.util.files import copy_file, make_directories
from raft.util.system import sync_directory

_PREFIX = "before-recovery-"
_NAME_PATTERN = re.compile(rf"{_PREFIX}(\d+)", re.ASCII)
_UNFINISHED = "recovery-copy.tmp"


def keep_copy(base: Path, snapshots: Path, others: Sequence[WithRecoveryCopy]) -> Path:
    """Copy the directory `snapshots` and the other stores, and return the new folder."""
    unfinished = base / _UNFINISHED
    shutil.rmtree(unfinished, ignore_errors=True)  # left by a crash
    try:
        _copy_snapshots(snapshots, unfinished / snapshots.name)
        if (base / COMMIT_RECORD_FILE).is_file():
            copy_file(base / COMMIT_RECORD_FILE, unfinished / COMMIT_RECORD_FILE)
        for store in others:
            try:
                store.copy_for_recovery(str(unfinished))
            except FileExistsError:  # two stores in different directories have the same name
                make_directories(unfinished / "log-store")
                store.copy_for_recovery(str(unfinished / "log-store"))
        sync_directory(unfinished)
        target = base / f"{_PREFIX}{max(list_copies(base), default=0) + 1}"
        unfinished.rename(target)
    except BaseException:
        shutil.rmtree(unfinished, ignore_errors=True)
        raise
    sync_directory(base)
    return target


def list_copies(base: Path) -> dict[int, str]:
    """Return the names of the copies in `base` by their numbers, oldest first."""
    names = filter(None, map(_NAME_PATTERN.fullmatch, os.listdir(base)))
    return dict(sorted((int(name[1]), name[0]) for name in names))


def _copy_snapshots(source: Path, target: Path) -> None:
    """Link the snapshots' files, which never change in place. So they take no space."""
    make_directories(target)
    for snapshot in filter(Path.is_dir, source.iterdir()):
        copy = target / snapshot.name
        make_directories(copy)
        for file in filter(Path.is_file, snapshot.iterdir()):
            try:
                os.link(file, copy / file.name)
            except OSError:  # not every file system has hard links
                copy_file(file, copy / file.name)
        sync_directory(copy)
