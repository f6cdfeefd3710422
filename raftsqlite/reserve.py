"""Disk space reserved for votes, no-ops, membership changes and compaction on a full disk.

A file next to the store holds the space. When free space drops below the low-water mark, the file
is deleted and the store reports that it is full, so client entries are rejected. The file is
recreated once free space covers both the low-water mark and the reserve.
"""

import os
from collections.abc import Callable

from raft.logs import get_logger
from raft.util import system
from raft.util.files import open_file

_log = get_logger(__name__)


def free_bytes(path: str) -> int:
    """Return the bytes available to unprivileged users on the file system that holds `path`."""
    return system.free_space(os.path.dirname(path)).bytes


class DiskReserve:
    """Manages the reserve file of one store. Not thread-safe.

    `size` and `low_water` are in bytes. A `size` of 0 reserves nothing. A `low_water` of 0 disables
    both the reserve and the full-disk check.
    """

    def __init__(
        self, path: str, size: int, low_water: int, *, free: Callable[[str], int] = free_bytes
    ) -> None:
        self._path = path
        self._size = size
        self._low_water = low_water
        self._get_free_bytes = free
        self._is_full = False
        self.is_full()

    def allocate(self) -> None:
        """Create the reserve file, unless the disk is full or the reserve is disabled."""
        if self._low_water and not self._is_full:
            self._create_file()

    def is_full(self) -> bool:
        """Return True if the disk is almost full.

        As a side effect, delete the reserve file when the disk fills up, and recreate it when there
        is enough space again.
        """
        if not self._low_water:
            return False
        free = self._get_free_bytes(self._path)
        if self._is_full:
            if free >= self._low_water + self._size and self._create_file():
                self._is_full = False
                _log.info("disk is no longer full path=%s free=%d", self._path, free)
        elif free < self._low_water:
            self._is_full = True
            self._delete_file()
            _log.error(
                "disk is almost full, rejecting client entries path=%s free=%d below=%d",
                self._path,
                free,
                self._low_water,
            )
        return self._is_full

    def _create_file(self) -> bool:
        """Allocate the reserve file at its full size. Return False if that fails."""
        if not self._size:
            return True
        try:
            descriptor = open_file(self._path, os.O_RDWR | os.O_CREAT)
            try:
                system.allocate(descriptor, self._size)
            finally:
                os.close(descriptor)
        except OSError as exc:
            _log.warning("cannot reserve disk space path=%s cause=%s", self._path, exc)
            self._delete_file()
            return False
        return True

    def _delete_file(self) -> None:
        try:
            os.unlink(self._path)
        except FileNotFoundError:
            pass
        except OSError as exc:
            _log.warning(
                "cannot delete the file that reserves disk space path=%s cause=%s", self._path, exc
            )
