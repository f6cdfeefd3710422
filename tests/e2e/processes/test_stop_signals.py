"""Test that the commands stop on SIGTERM, as process 1 where the system permits that."""

import os
import signal
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from examples.ports import free_address
from raft.endpoint import Endpoint
from raft.shared import Shared, SharedMachine
from raft.testing.cluster import Cluster, wait_for
from tests.support.hosts import ROOT, WAIT_TIMEOUT

pytestmark = [pytest.mark.timeout(90), pytest.mark.fresh]

UNSHARE = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child"]
HANG = "import pathlib, time; pathlib.Path('begun').touch(); time.sleep(600)"
# The library's own imports are slow, but never block. One long wait would miss a signal that comes
# just before it, because nothing wakes the main thread that early.
BUSY = "import pathlib, time; pathlib.Path('begun').touch()\nwhile True: time.sleep(0.01)"
APP = f"""
import multiprocessing, time
from raft.shared import Shared, step

shared = Shared()

def end_a_child():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
    child.start()
    child.terminate()
    child.join()
    return child.exitcode

@shared.durable
def pool():
    return step(end_a_child)

@shared.durable
def hang():
    step(exec, {HANG!r})
"""
SLOW_BACKUP = f"""
import sys
from raft.cli.main import main
from raft.ipc.backup_client import _RemoteSnapshotReader

_RemoteSnapshotReader.read = lambda *_: exec({HANG!r})
sys.exit(main(["backup", "backups/monday.raft"]))
"""
STUCK_CLEANUP = f"""
import time
from raft.cli import signals

signals._CLEANUP_TIMEOUT = 0.01
with signals.interrupt_on_stop_signals():
    try:
        {HANG}
    finally:
        time.sleep(600)
"""
# A signal that another thread receives leaves the main thread asleep. So does one that arrives just
# before the main thread blocks, but a test cannot choose that moment.
SIGNAL_ON_ANOTHER_THREAD = """
import os, signal, sys, threading, time
from raft.cli.main import main

def receive_sigterm():
    while not os.path.exists("signal"):
        time.sleep(0.1)
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

threading.Thread(target=receive_sigterm, daemon=True).start()
sys.exit(main(sys.argv[1:]))
"""


@cache
def can_be_process_one() -> bool:
    if not Path(f"/proc/self/task/{os.getpid()}/children").exists():
        return False
    return (
        subprocess.run(f"{' '.join(UNSHARE)} true", shell=True, capture_output=True).returncode == 0
    )


class Command:
    """A Python process that runs in `folder`, and writes all its output to a file there."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        self.log = folder / "log"
        variables = {
            "PYTHONPATH": f"{folder}/first:{ROOT}",
            "RAFT_SOCKET": f"unix://{folder}/s",
            "RAFT_WEB_TOKEN": "long enough for a token",
        }
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*(UNSHARE if can_be_process_one() else []), sys.executable, *arguments],
                cwd=folder,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def wait_for(self, text: str) -> None:
        wait_for(lambda: text in self.log.read_text(), WAIT_TIMEOUT, text)

    def send_sigterm(self) -> None:
        pid = self.process.pid
        if can_be_process_one():
            pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
        os.kill(pid, signal.SIGTERM)

    def stop(self) -> int:
        """Send SIGTERM, and return the exit status as a shell would show it."""
        self.send_sigterm()
        return self.status()

    def status(self) -> int:
        """Wait for the process to end, and return the exit status as a shell would show it."""
        status = self.process.wait(WAIT_TIMEOUT)
        assert "Traceback" not in self.log.read_text()
        return status if status >= 0 else 128 - status


@pytest.fixture
def start(tmp_path):
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "slow.py").write_text(HANG)
    started = []

    def start(*arguments):
        started.append(Command(tmp_path, *arguments))
        return started[-1]

    yield start
    for each in started:
        each.process.kill()
        each.process.wait()


@pytest.fixture
def begun(tmp_path):
    return lambda: wait_for((tmp_path / "begun").exists, WAIT_TIMEOUT)


@pytest.fixture
def shared(tmp_path):
    address = f"unix://{tmp_path}/s"
    with Cluster(1, make_fsm=SharedMachine) as cluster, Endpoint(cluster.leader().node, address):
        shared = Shared(address, timeout=WAIT_TIMEOUT)
        yield shared
        shared.close()


def test_the_command_stops_while_the_library_is_imported(start, begun, tmp_path):
    (tmp_path / "first").mkdir()
    (tmp_path / "first/cbor2.py").write_text(BUSY)
    command = start("-m", "raft", "serve")
    begun()

    assert command.stop() == 143


@pytest.mark.parametrize("name", ["serve", "work"])
def test_a_service_stops_while_the_application_is_imported(start, begun, name):
    command = start("-m", "raft", name, "slow")
    begun()

    assert command.stop() == 0


def test_a_django_worker_stops_while_its_tasks_are_imported(start, begun, tmp_path):
    pytest.importorskip("django")
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(HANG)
    (tmp_path / "settings.py").write_text("INSTALLED_APPS = ['raft.contrib.django', 'shop']")
    (tmp_path / "manage.py").write_text(
        "import os; os.environ['DJANGO_SETTINGS_MODULE'] = 'settings'\n"
        "from django.core.management import execute_from_command_line as run; run()"
    )
    command = start("manage.py", "raft", "--socket", f"unix://{tmp_path}/s", "work")
    begun()

    assert command.stop() == 0


@pytest.mark.parametrize(("name", "text"), [("web", "http://"), ("work", "started worker")])
def test_a_service_stops_while_its_node_is_down(start, name, text):
    more = {"web": ["--listen", free_address()], "work": ["app"]}[name]
    command = start("-m", "raft", name, *more)
    command.wait_for(text)

    assert command.stop() == 0


def test_a_watch_stops(start, shared):
    command = start("-m", "raft", "watch")
    command.wait_for("leader=")

    assert command.stop() == 0


def test_sigterm_ends_a_steps_child_and_a_second_one_ends_the_worker(start, begun, shared):
    worker = start("-m", "raft", "work", "app", "--patience", "inf")
    assert shared.durable(lambda: 0, name="pool").start().result(WAIT_TIMEOUT) == -signal.SIGTERM
    shared.durable(lambda: 0, name="hang").start()
    begun()

    worker.send_sigterm()
    worker.wait_for("stopping")

    assert worker.stop() == 143


def test_a_second_sigterm_ends_a_worker_whose_main_thread_it_does_not_wake(
    start, begun, shared, tmp_path
):
    worker = start("-c", SIGNAL_ON_ANOTHER_THREAD, "work", "app", "--patience", "inf")
    shared.durable(lambda: 0, name="hang").start()
    begun()
    worker.send_sigterm()
    worker.wait_for("stopping")

    (tmp_path / "signal").touch()

    assert worker.status() == 143


def test_sigterm_ends_a_starting_service_whose_main_thread_it_does_not_wake(start, begun, tmp_path):
    command = start("-c", SIGNAL_ON_ANOTHER_THREAD, "serve", "slow")
    begun()

    (tmp_path / "signal").touch()

    assert command.status() == 0


def test_an_interrupted_backup_fails_and_leaves_no_file(start, begun, shared, tmp_path):
    shared.counter("visits").add()
    (tmp_path / "backups").mkdir()
    command = start("-c", SLOW_BACKUP)
    begun()
    assert os.listdir(tmp_path / "backups")

    assert command.stop() == 143
    assert os.listdir(tmp_path / "backups") == []


def test_a_cleanup_that_hangs_is_cut_short(start, begun):
    command = start("-c", STUCK_CLEANUP)
    begun()

    assert command.stop() == 143
