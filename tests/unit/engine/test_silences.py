"""Test which counts of silent members a new leader takes over."""

from types import SimpleNamespace

import pytest

from raft import Config
from raft.engine.silences import Silences
from raft.testing.manual import ManualRuntime


@pytest.mark.parametrize(("seconds", "taken_over"), [(1.0, 38.0), (5.0, 0.0)])
def test_counts_end_when_heartbeats_no_longer_repeat_them(seconds, taken_over):
    """A leader of 0.8.0 says nothing about a silence that ended at the start of its term."""
    runtime = ManualRuntime()
    silences = Silences(SimpleNamespace(runtime=runtime, config=Config("n1")))
    silences.learn(b'{"n4": 38.0}')

    runtime.advance(seconds)
    silences.learn(b"")
    silences.begin_term()

    assert silences.seconds("n4") == taken_over
