"""Sizes in runs about service: a MiB has 256 bytes there, so that bounds in bytes are reached."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple
from unittest.mock import patch

from raft.config import Config
from raft.engine.fsm import runner
from raft.engine.log import size_index
from raft.engine.snapshotting import compaction, snapshotter

MIB = 256

LOW_WATER = 16 * MIB  # with less room `SQLiteStore` says that it is full
KEPT_FREE = 32 * MIB  # `FileSnapshotStore` leaves this room to the log,
SMALL_STATE = 4 * MIB  # but does not look for room before it has written twice as much as this


class Volume(NamedTuple):
    """The size of a disk."""

    size: int
    # The simulated state is a record of all commands. With this it takes `SMALL_STATE` on the disk,
    # as if each command overwrote the same values.
    has_small_state: bool


@contextmanager
def small_mebibytes() -> Iterator[None]:
    """Scale down the engine's bounds that are not settings, in the whole process."""
    scale = size_index.MIB // MIB
    with (
        patch.multiple(size_index, MIB=MIB),
        patch.multiple(compaction, MIB=MIB),
        patch.multiple(snapshotter, MIB=MIB, _LEAST_GROWTH=snapshotter._LEAST_GROWTH // scale),
        patch.multiple(runner, _GROWTH=runner._GROWTH // scale),
    ):
        yield


def scale_down(config: Config) -> None:
    """Give a server the default limits of its memory, in small MiB."""
    config.max_command_bytes = 8 * MIB
    config.max_pending_bytes = 64 * MIB
    config.max_append_bytes = 16 * MIB  # more than the default: small commands are not scaled
    config.recent_log_bytes = min(config.recent_log_bytes, 16 * MIB)
