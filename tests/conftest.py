"""Fixtures for the whole suite, including a check for leaked threads and incomplete futures."""

import gc
import os
import signal
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import pytest

# When tests run in parallel, election timeouts of 0.1 s cause repeated leader changes, so scale
# them up. `raft.testing` reads this variable at import time.
if "PYTEST_XDIST_WORKER" in os.environ:
    os.environ.setdefault("RAFT_TEST_SCALE", "3")

# Once a test has used gRPC, its fork handlers abort some children that later tests fork. No child
# uses its parent's channels, so the handlers are not needed.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

from examples.ports import free_address
from raft import Raft, logs
from raft.futures import STANDALONE, Future
from raft.runtime import THREADS
from raft.transport.network import NetworkTransport
from raft.util import system
from tests.amounts import amount
from tests.support.forks import ForkServer

_GRACE = 5.0  # seconds to wait for threads to exit and for log records to be flushed
_POLL = 0.01
_MAX_TMPDIR_BYTES = 11  # leaves room for the name of a socket in `tmp_path`; a Mac's has 56
_MIN_OPEN_FILES = 1024  # Linux's default; a Mac's is 256
# Thresholds for a full garbage collection, in collections of the middle generation.
_GC_THRESHOLD_IN_TESTS, _GC_THRESHOLD_BETWEEN_TESTS = 1_000_000, 50


def _threads_of_nodes() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name.startswith("raft-")]


def pytest_configure(config: pytest.Config) -> None:
    """Turn SIGTERM and SIGINT into KeyboardInterrupt, so that fixtures are torn down.

    This stops the tests' child processes even when the `timeout` command ends the run. Also, a
    background run ignores SIGINT and its children would inherit that, but some tests stop their
    children with SIGINT.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.default_int_handler)
    free_address()  # claims ports now, so that no test takes the claim for a leaked descriptor
    _shorten_temporary_paths(config)
    if 0 < system.open_file_limit() < _MIN_OPEN_FILES:
        system.raise_open_file_limit()


def _shorten_temporary_paths(config: pytest.Config) -> None:
    """Move temporary files to /tmp if their folder is too long for the sockets of the tests.

    There `tmp_path` also leaves out the user's name, and is removed at the end of the run.
    """
    if len(os.fsencode(os.path.realpath(tempfile.gettempdir()))) <= _MAX_TMPDIR_BYTES:
        return
    os.environ["TMPDIR"] = tempfile.tempdir = os.path.realpath("/tmp")
    if config.option.basetemp is None:
        root = tempfile.TemporaryDirectory(prefix="t", ignore_cleanup_errors=True)
        config.add_cleanup(root.cleanup)
        config.option.basetemp = root.name


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Hide the collected tests and their modules from the garbage collector.

    They live until the end of the run, and every full collection would traverse them again.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Iterator[None]:
    """Let one worker at a time collect a file, so that the others find its byte code.

    In a fresh clone, all workers would otherwise rewrite the same assertions at the same moment.
    """
    is_shared = isinstance(collector, pytest.Module) and hasattr(collector.config, "workerinput")
    if not is_shared or os.name != "posix":
        return (yield)
    import fcntl

    with collector.path.open("rb") as file:
        with suppress(OSError):  # a file system without locks only costs time
            fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_runtest_logstart() -> None:
    """Run full garbage collections between tests, instead of during them.

    One stops all nodes of this process, on a busy machine for longer than their election timeout.
    """
    gc.set_threshold(*gc.get_threshold()[:2], _GC_THRESHOLD_IN_TESTS)
    if gc.get_count()[2] > _GC_THRESHOLD_BETWEEN_TESTS:
        gc.collect()


@pytest.fixture(autouse=True, scope="session")
def private_temp_root(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Give each pytest that a test starts a temporary root apart from that of this suite.

    At its exit, pytest deletes the folders of older runs in its root. Those of this suite are so
    large that deleting them can take longer than the test may.
    """
    tmp_path_factory.getbasetemp()  # this run keeps the usual root
    with (
        tempfile.TemporaryDirectory(prefix="t", ignore_cleanup_errors=True) as root,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("PYTEST_DEBUG_TEMPROOT", root)
        yield


@pytest.fixture(scope="session")
def fork_server() -> Iterator[ForkServer | None]:
    """Return the fork server, or None if this run uses only fresh interpreters."""
    if sys.platform != "linux" or amount(False, full=True):
        yield None
        return
    with closing(ForkServer()) as server:
        yield server


@pytest.fixture(autouse=True)
def forks_python(request: pytest.FixtureRequest, fork_server: ForkServer | None) -> Iterator[None]:
    """Let the fork server start the Python programs of a slow test, unless it is marked `fresh`."""
    marks = {mark.name for mark in request.node.iter_markers()}
    with pytest.MonkeyPatch.context() as patch:
        if fork_server and "slow" in marks and "fresh" not in marks:
            fork_server.install(patch)
        yield


class WrittenLog(pytest.LogCaptureFixture):
    """A `caplog` fixture that flushes the library's queued log records before each access."""

    @property
    def handler(self) -> Any:
        logs.flush(_GRACE)
        return super().handler


@pytest.fixture
def caplog(request: pytest.FixtureRequest) -> Iterator[pytest.LogCaptureFixture]:
    found = WrittenLog(request.node, _ispytest=True)
    yield found
    found._finalize()


@pytest.fixture
def runtime() -> Any:
    """Return a runtime with a manually advanced clock, and tasks instead of threads."""
    from raft.testing.manual import ManualRuntime

    return ManualRuntime()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Iterator[None]:
    """Flush each test's log records before the next test begins."""
    result = yield
    logs.write_directly(False)  # the test may have enabled synchronous logging
    logs.flush(_GRACE)
    return result


@pytest.fixture(autouse=True)
def leaves_nothing_behind(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fail a test that leaks a node's thread or leaves a node's future incomplete.

    Leaked nodes and transports are closed, so that later tests are not blamed for them.
    """
    futures = _made_by(monkeypatch, Future, _is_of_a_node)
    opened = _made_by(monkeypatch, Raft) + _made_by(monkeypatch, NetworkTransport)
    before = _threads_of_nodes()
    yield

    def left() -> tuple[list[str], list[Any]]:
        threads = [thread.name for thread in _threads_of_nodes() if thread not in before]
        return sorted(threads), [f for f in futures.alive() if not f.done()]

    if not _becomes(lambda: left() == ([], [])):
        threads, unanswered = left()
        for leaked in opened.alive():
            _close(leaked)
        _becomes(lambda: left() == ([], []))
        assert threads == [], "threads were left behind: close what the test opens, however it ends"
        assert unanswered == [], "futures were left without an answer"


def _is_of_a_node(future: Any) -> bool:
    host = future._host
    return host is not STANDALONE and host.gate == THREADS.gate


class _Made:
    """Weak references to the objects that were created during one test."""

    def __init__(self, *groups: list[weakref.ref[Any]]) -> None:
        self.groups = groups

    def __add__(self, other: _Made) -> _Made:
        return _Made(*self.groups, *other.groups)

    def alive(self) -> list[Any]:
        return [made for group in self.groups for ref in group if (made := ref()) is not None]


def _made_by(
    monkeypatch: pytest.MonkeyPatch, kind: type[Any], counts: Any = lambda _: True
) -> _Made:
    """Track every new instance of `kind` for which `counts(instance)` is true."""
    made: list[weakref.ref[Any]] = []
    make = kind.__init__

    def remember(self: Any, *args: Any, **kwargs: Any) -> None:
        make(self, *args, **kwargs)
        if counts(self):
            made.append(weakref.ref(self))

    monkeypatch.setattr(kind, "__init__", remember)
    return _Made(made)


def _becomes(predicate: Any) -> bool:
    give_up = time.monotonic() + _GRACE
    pause = threading.Event()
    while not predicate():
        if time.monotonic() > give_up:
            return False
        pause.wait(_POLL)
    return True


def _close(leaked: Any) -> None:
    with suppress(Exception):
        if isinstance(leaked, Raft):
            leaked.shutdown().result(_GRACE)
        else:
            leaked.close()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail a test if `faulthandler_timeout` would kill the process before its time limit."""
    marker = item.get_closest_marker("timeout")
    backstop = float(item.config.getini("faulthandler_timeout"))
    if marker and 0 < backstop <= marker.args[0]:
        pytest.fail(
            f"the time limit of {marker.args[0]} s must be below faulthandler_timeout"
            f" ({backstop:g} s): lower the limit, or raise that setting in pyproject.toml"
        )
