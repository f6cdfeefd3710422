"""Scaled-down sizes for `--service` runs. A MiB is 256 bytes, so that runs reach byte limits."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple
from unittest.mock import patch

from raft.config import Config
from raft.consensus.storage import compaction, size_index
from raft.engine.fsm import runner, snapshotter

MIB = 256

MIN_FREE_BYTES = 16 * MIB  # `SQLiteStore` reports a full disk below this much free space
LOG_RESERVE_BYTES = 32 * MIB  # free space that `FileSnapshotStore` reserves for the log
SMALL_STATE_BYTES = 4 * MIB  # a snapshot too small for `FileSnapshotStore` to check for free space


class Volume(NamedTuple):
    """The capacity of a simulated disk."""

    size: int
    # The simulated FSM records every command, so its snapshots keep growing. If True, each snapshot
    # counts as `SMALL_STATE_BYTES` bytes instead, as if commands overwrote the same keys.
    has_small_state: bool


@contextmanager
def scaled_byte_limits() -> Iterator[None]:
    """Patch the engine's hard-coded byte limits to the scaled MiB. Affects the whole process."""
    scale = size_index.MIB // MIB
    with (
        patch.multiple(size_index, MIB=MIB),
        patch.multiple(compaction, MIB=MIB),
        patch.multiple(
            snapshotter, MIB=MIB, _MIN_GROWTH_BYTES=snapshotter._MIN_GROWTH_BYTES // scale
        ),
        patch.multiple(runner, _GROWTH_NOTIFY_BYTES=runner._GROWTH_NOTIFY_BYTES // scale),
    ):
        yield


def scale_down(config: Config) -> None:
    """Set the memory limits in `config` to their defaults, expressed in scaled MiB."""
    config.max_command_bytes = 8 * MIB
    config.max_pending_bytes = 64 * MIB
    config.max_append_bytes = 16 * MIB  # more than the default: small commands are not scaled
    config.recent_log_bytes = min(config.recent_log_bytes, 16 * MIB)
