"""Run in-memory clusters in virtual time, and give the other cluster tests a longer timeout."""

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

# The tests of these files run on the simulator's scheduler, unless they are marked `real_time`.
_VIRTUAL_TIME = {
    *("call", "departures", "elections", "exactly_once", "failing_commands", "failing_disk"),
    *("forgetful_voters", "isolation", "lost_snapshots", "membership", "peers", "preferred_leader"),
    *("replication", "restart", "result_checks", "snapshots_of_users", "transfer", "user_restore"),
    *("releases", "standby_hosts"),
}


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give a longer timeout to each test in this directory that does not set its own."""
    for item in items:
        if _HERE in item.path.parents and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(_SECONDS))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a test in virtual time, where a busy machine cannot cause an election.

    A test must pass with every RAFT_TEST_SEED. Virtual time hides data races between threads, so
    `make check-full` uses real threads.
    """
    is_listed = pyfuncitem.path.stem.removeprefix("test_") in _VIRTUAL_TIME
    if not is_listed or pyfuncitem.get_closest_marker("real_time") or os.getenv("RAFT_TEST_FULL"):
        return None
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
