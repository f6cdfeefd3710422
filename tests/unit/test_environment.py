"""Test that an unsupported Python environment is reported immediately and by name."""

import subprocess
import sys
import types
from pathlib import Path

import pytest

from raft import Config, InvalidConfigError, Raft
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.fsm import RecordingFSM
from raft.transport import InmemTransport, TCPTransport


@pytest.fixture
def eventlet(monkeypatch):
    module = types.ModuleType("eventlet.patcher")
    module.is_monkey_patched = lambda name: name == "thread"  # type: ignore[attr-defined]
    monkeypatch.setitem(sys.modules, "eventlet.patcher", module)


def test_eventlet_is_refused_by_name(eventlet):
    store = InmemStore()
    stores, transport = (store, store, InmemSnapshotStore()), InmemTransport("n1:1")

    with pytest.raises(InvalidConfigError, match="eventlet"):
        Raft(Config(local_id="n1"), RecordingFSM(), *stores, transport)
    with pytest.raises(InvalidConfigError, match="eventlet"):
        TCPTransport("127.0.0.1:0")


@pytest.mark.slow
def test_an_old_cbor2_is_called_that():
    script = """
import cbor2
loads = cbor2.loads
cbor2.loads = lambda data: loads(data)  # as before 6.2
try:
    import raft
except ImportError as error:
    print(error)
"""
    assert "pip install --upgrade cbor2" in run(script)


def run(script: str) -> str:
    found = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=10
    )
    return found.stdout


def test_another_package_of_the_same_import_name_is_called_that(tmp_path):
    """PyPI has one: whichever was installed last has `raft/__init__.py`."""
    (tmp_path / "raft").mkdir()
    (tmp_path / "raft" / "__init__.py").write_text("")
    root = Path(__file__).parents[2]

    ran = subprocess.run(
        [sys.executable, "-c", "import raftsqlite"],
        env={"PYTHONPATH": f"{tmp_path}:{root}"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )

    assert "`pip uninstall raft`, then run `pip install" in ran.stderr


@pytest.mark.slow
def test_a_lack_of_threads_at_the_end_of_the_program_is_called_that():
    script = """
import threading
from raft.runtime import no_thread_error

def late():
    threading.main_thread().join()
    cause = RuntimeError("can't create new thread at interpreter shutdown")
    print(no_thread_error("vote-n2", cause))

threading.Thread(target=late).start()
print(no_thread_error("vote-n2", RuntimeError("can't start new thread")))
"""

    first, second = run(script).splitlines()
    assert "container" in first
    assert "container" not in second
    assert "The interpreter is exiting" in second
