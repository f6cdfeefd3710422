"""Run in-memory clusters in virtual time, and give the cluster tests a longer timeout."""

import inspect
import os
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from raft.testing import cluster
from raft.testing.simulation.runtime import Scheduler, SimRuntime
from tests.integration.cluster import helpers, stores

_SECONDS = 60
_HERE = Path(__file__).parent
_EARLIER_THREADS = pytest.StashKey[set[threading.Thread]]()


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "virtual_time: never gets real threads, even in the full tier"
    )


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give a longer timeout to each test in this directory that does not set its own."""
    for item in items:
        if _HERE in item.path.parents and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(_SECONDS))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    item.stash[_EARLIER_THREADS] = _node_threads()


def _node_threads() -> set[threading.Thread]:
    return {each for each in threading.enumerate() if each.name.startswith("raft-")}


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test in virtual time, where a busy machine cannot cause an election.

    A test that needs threads, sockets, processes or a fixture's nodes has the mark `real_time`. The
    others must pass with every RAFT_TEST_SEED. Virtual time hides data races between threads, so
    `make check-full` uses real threads, except for tests with the mark `virtual_time`.
    """
    wants_threads = os.getenv("RAFT_TEST_FULL") or pyfuncitem.get_closest_marker("real_time")
    if wants_threads and not pyfuncitem.get_closest_marker("virtual_time"):
        return None
    if _node_threads() - pyfuncitem.stash[_EARLIER_THREADS]:
        pytest.fail("a fixture has started real threads: mark the test `real_time`")
    scheduler = Scheduler(int(os.environ.get("RAFT_TEST_SEED", "0")))
    runtime = SimRuntime(scheduler, "test")
    clock = SimpleNamespace(monotonic=runtime.monotonic, sleep=scheduler.sleep)
    events = SimpleNamespace(Event=runtime.event)
    names = inspect.signature(pyfuncitem.obj).parameters
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "_runtime", runtime)
        patch.setattr(threading.Thread, "start", _refuse_thread)
        for module in (helpers, stores, pyfuncitem.module):
            patch.setattr(module, "time", clock, raising=False)
            patch.setattr(module, "threading", events, raising=False)
            patch.setattr(module, "queue", SimpleNamespace(Queue=runtime.queue), raising=False)
        scheduler.run(partial(pyfuncitem.obj, **{n: pyfuncitem.funcargs[n] for n in names}))
    return True


def _refuse_thread(thread: threading.Thread, start=threading.Thread.start) -> None:
    if thread.name != "raftlog-writer":
        pytest.fail(f"the test starts the real thread {thread.name}: mark it `real_time`")
    start(thread)
