"""Test how `trailing_logs`, the size of the entries and a full disk limit the retained log."""

from types import SimpleNamespace

import pytest

from raft import Config
from raft.engine.log.size_index import LogSizeIndex
from raft.engine.snapshotting.compaction import Compaction
from raft.logs import get_logger

LAST = 1 << 20


@pytest.mark.parametrize(
    ("trailing", "entry_kib", "is_full", "expected"),
    [
        (10_240, 1, False, 10_240),
        (10_240, 32, False, 1024),
        (864_000, 3, False, 864_000),
        (864_000, 32, False, 86_400),
        (864_000, 3, True, 0),
    ],
)
def test_the_size_limit_grows_with_trailing_logs(trailing, entry_kib, is_full, expected):
    sizes, deleted = LogSizeIndex(), []
    for index in range(32, LAST + 1, 32):
        sizes.add(32 * entry_kib * 1024, index)
    config = Config(trailing_logs=trailing)
    compaction = Compaction(
        world=SimpleNamespace(runtime=None, config=config, logger=get_logger("raft"), metrics=None),
        state=None,
        disk=SimpleNamespace(is_full=is_full, submit_background=lambda step: step()),
        raft_log=SimpleNamespace(
            durable_index=lambda: LAST, first_index=lambda: 1, compact_step=deleted.append
        ),
        marks=sizes,
        snapshotter=None,
        pending_restore=None,
    )

    compaction.compact(LAST, None)

    assert LAST - deleted[0] == pytest.approx(expected, abs=32)
