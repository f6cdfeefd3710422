"""Test the stages that `Raft.time_write` reports."""

import pytest

from raft.errors import ResultTimeoutError
from tests.unit.sole_server import SoleServer


def node_with_slow_disk(seconds):
    server = SoleServer()
    node = server.start()
    server.store.before_write = lambda _: server.runtime.event().wait(seconds)
    return server, node


def test_a_slow_disk_shows_between_logging_and_storing():
    server, node = node_with_slow_disk(0.02)

    times = node.time_write()
    server.stop()

    assert times.logged < 0.002
    assert [times.stored["n1"], times.committed, times.applied] == pytest.approx(
        [0.02] * 3, abs=0.002
    )


def test_a_write_that_outlasts_the_timeout_is_not_awaited():
    server, node = node_with_slow_disk(0.02)

    with pytest.raises(ResultTimeoutError, match="raft doctor"):
        node.time_write(0.01)
    server.stop()
