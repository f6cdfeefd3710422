"""The tasks of a `ManualRuntime` live as long as threads would."""

import gc
import weakref

import pytest

from raft.testing.manual import ManualRuntime


@pytest.mark.parametrize("is_finished", [False, True])
def test_the_garbage_collector_frees_a_task_only_after_it_has_finished(is_finished):
    runtime = ManualRuntime()
    event = runtime.event()
    task = weakref.ref(runtime.spawn("waiter", event.wait))
    runtime.run()
    if is_finished:
        event.set()
        runtime.run()

    del runtime, event
    gc.collect()

    assert (task() is None) == is_finished
