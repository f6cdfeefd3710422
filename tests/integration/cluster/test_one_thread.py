"""Test that the startup and a recovery call the state machine as normal service does."""

import decimal
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial

import pytest

from raft import Config, Configuration, ExactlyOnce, Raft, Server, VersionedFSM, recover_cluster
from raft.engine.fsm.thread import FSMThread
from raft.runtime import THREADS
from raft.service.dev_node import open_dev_node
from raft.snapshots import FileSnapshotStore
from raft.testing.cluster import wait_for
from raft.transport import InmemTransport
from raftsqlite import SQLiteStore
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

MEMBERS = Configuration([Server("n1", "n1:1")])


class Witness(VersionedFSM):
    version = 1

    def __init__(self):
        self.methods, self.conditions = set(), set()

    def note(self, method):
        self.methods.add(method)
        self.conditions.add((threading.current_thread(), decimal.getcontext().prec))
        return b""

    def use_version(self, version):
        self.note("use_version")

    def apply(self, log):
        self.note("apply")

    def snapshot(self):
        return self.note("snapshot")

    def restore(self, reader):
        self.note("restore")


@pytest.mark.parametrize("is_recovery", [False, True])
def test_all_methods_run_on_one_thread_without_the_callers_rounding(tmp_path, is_recovery):
    config, fsm = Config("n1", restore_committed_logs=True), Witness()
    with SQLiteStore(tmp_path / "raft.db") as store, decimal.localcontext(prec=3):
        stores = store, store, FileSnapshotStore(tmp_path)
        with Raft(config, Witness(), *stores, InmemTransport("n1:1")) as node:
            node.bootstrap_cluster(MEMBERS).result(WAIT_TIMEOUT)
            node.call(b"x", WAIT_TIMEOUT)
            node.snapshot().result(WAIT_TIMEOUT)
            node.call(b"y", WAIT_TIMEOUT)
            node.call(b"z", WAIT_TIMEOUT)

        if is_recovery:
            recover_cluster(config, fsm, *stores, MEMBERS)
        else:
            with Raft(config, fsm, *stores, InmemTransport("n1:1")) as node:
                node.call(b"x", WAIT_TIMEOUT)
                node.snapshot().result(WAIT_TIMEOUT)

    assert fsm.methods == {"use_version", "restore", "apply", "snapshot"}
    expected = threading.current_thread().name if is_recovery else "raft-n1-fsm"
    assert [(thread.name, digits) for thread, digits in fsm.conditions] == [(expected, 28)]


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a node whose stores have a snapshot and later commands."""
    with SQLiteStore(tmp_path / "raft.db") as store:
        stores = store, store, FileSnapshotStore(tmp_path)

        def start(fsm, **settings):
            return Raft(Config("n1", **settings), fsm, *stores, InmemTransport("n1:1"))

        with start(Witness(), restore_committed_logs=True) as node:
            node.bootstrap_cluster(MEMBERS).result(WAIT_TIMEOUT)
            node.call(b"x", WAIT_TIMEOUT)
            node.snapshot().result(WAIT_TIMEOUT)
            node.call(b"y", WAIT_TIMEOUT)
            node.call(b"z", WAIT_TIMEOUT)
        start.stores = stores
        yield start


def test_only_restore_sees_the_callers_variables_and_what_it_sets_stays(start):
    tenant, connection, seen = ContextVar("tenant"), ContextVar("connection"), set()

    class Machine(Witness):
        def restore(self, reader):
            connection.set(f"to {tenant.get()}")

        def apply(self, log):
            seen.add((tenant.get(None), connection.get()))

    tenant.set("ada")
    with start(Machine(), restore_committed_logs=True) as node:
        node.call(b"x", WAIT_TIMEOUT)

    assert seen == {(None, "to ada")}


LOCK = threading.RLock()


def guarded(method):
    def wrapper(*arguments):
        with LOCK:
            return method(*arguments)

    return wrapper


class Table:
    __slots__ = ("changed",)

    def __init__(self):
        self.changed = threading.Condition(LOCK)

    @contextmanager
    def writing(self):
        with self.changed:
            yield


class Decorated(Witness):
    restore = guarded(Witness.restore)


class Nested(Witness):
    _table = Table()
    table = property(lambda self: self._table)

    def restore(self, reader):
        with self.table.writing():
            super().restore(reader)


@pytest.mark.parametrize("machine", [Decorated, Nested])
def test_a_node_starts_under_the_lock_that_restore_takes(start, machine):
    with LOCK:
        node = start(ExactlyOnce(fsm := machine()))

    with node:
        assert "restore" in fsm.methods


def test_a_lock_that_restore_does_not_take_leaves_the_machine_on_its_thread(start):
    class Lazy(Witness):
        @cached_property
        def node(self):
            with LOCK:
                return start(self)

    with (fsm := Lazy()).node as node:
        node.call(b"x", WAIT_TIMEOUT)

    assert [thread.name for thread, _ in fsm.conditions] == ["raft-n1-fsm"]


def test_a_stop_under_a_plain_lock_does_not_wait_for_a_snapshot(start, caplog):
    class Guarded(Witness):
        lock = threading.Lock()

        def snapshot(self):
            with self.lock:
                return b""

    node = start(fsm := Guarded())
    node.call(b"x", WAIT_TIMEOUT)
    with fsm.lock:
        node.shutdown().result(WAIT_TIMEOUT)

    assert "did not exit in time" not in caplog.text


def test_a_stop_under_that_lock_does_not_wait_for_the_seal_of_a_release(
    tmp_path, caplog, monkeypatch
):
    class Guarded(Witness):
        lock = threading.Lock()

        def snapshot(self):
            with self.lock:
                return b""

    monkeypatch.setattr("raft.engine.releases.clean_stop._LOCK_SECONDS", 0.01)
    node = open_dev_node(tmp_path, fsm := Guarded(), Config(release="a"))
    node.call(b"x", WAIT_TIMEOUT)
    wait_for(lambda: node.stats()["last_snapshot_index"] != "0")
    wait_for(lambda: not node._core.snapshotter.is_busy() and not node._core.fsm.activity()[0])
    with fsm.lock:
        node.shutdown().result(WAIT_TIMEOUT)

    assert "holds a lock that snapshot() needs" in caplog.text


def test_a_long_wait_for_restore_logs_where_it_stands(start, caplog, monkeypatch):
    place = "in restore\n    wait_for(lambda" if sys._is_gil_enabled() else "no stack"

    class Stuck(Witness):
        def restore(self, reader):
            wait_for(lambda: place in caplog.text)

    monkeypatch.setattr("raft.engine.fsm.thread._FIRST_WARNING_DELAY", 0.01)
    with start(Stuck()):
        assert "still waiting for the state machine" in caplog.text
        assert place in caplog.text


def test_a_slow_start_outside_the_applications_code_logs_no_stack():
    thread, may_go_on = FSMThread(THREADS, partial(THREADS.spawn, "fsm")), threading.Event()
    with ThreadPoolExecutor() as pool:
        call = pool.submit(thread.call, may_go_on.wait)
        wait_for(lambda: may_go_on._cond._waiters)
        stack = thread.format_application_stack()
        may_go_on.set()
        call.result()
    thread.close(None, WAIT_TIMEOUT)

    assert stack == "" or not sys._is_gil_enabled()


def test_ctrl_c_in_a_recovery_script_is_never_the_result_of_a_command(start):
    class Interrupted(Witness):
        def apply(self, log):
            signal.raise_signal(signal.SIGINT)

    logs, *_ = start.stores
    last = logs.last_index()
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            recover_cluster(Config("n1", fsm_halt_on=()), Interrupted(), *start.stores, MEMBERS)
    finally:
        signal.signal(signal.SIGINT, before)

    assert logs.last_index() == last


SHOP = """
import importlib, pickle
from raft.service.dev_node import open_dev_node

class Order:
    pass

class Shop(list):
    def apply(self, log):
        self.append(Order())
        return len(self)

    def snapshot(self):
        return pickle.dumps(list(self))

    def restore(self, reader):
        importlib.import_module("shop")
        self[:] = pickle.load(reader)

node = open_dev_node("data", Shop())

def buy():
    with node:
        print(node.call(b"buy"))
        node.snapshot().result()
"""


def test_restore_can_use_the_module_that_opens_the_node_while_it_is_imported(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    command = [sys.executable, "-c", "import shop; shop.buy()"]

    printed = [
        subprocess.check_output(command, cwd=tmp_path, timeout=WAIT_TIMEOUT) for _ in range(2)
    ]

    assert printed == [b"1\n", b"2\n"]
