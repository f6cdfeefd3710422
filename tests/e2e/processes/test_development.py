"""Test `raft serve` without arguments, and that programs find its node automatically."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from examples.ports import free_address
from raft.errors import InvalidConfigError
from raft.ipc.discovery import find_address
from raft.shared import Shared
from tests.support.hosts import ROOT, WAIT_TIMEOUT

pytestmark = pytest.mark.timeout(90)


@pytest.fixture(autouse=True)
def folder(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty working directory with a short path, and no variables."""
    for name in ("RAFT_SOCKET", "HOST", "MEMBERS", "FOLDER", "SECRET_FILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    with tempfile.TemporaryDirectory() as name:
        monkeypatch.chdir(name)
        yield Path(name).resolve()


def raft(*arguments: str, **more: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raft", *arguments]
    return subprocess.run(
        command, env=os.environ | more, capture_output=True, text=True, timeout=WAIT_TIMEOUT
    )


@contextmanager
def serving(monkeypatch: pytest.MonkeyPatch, **more: str) -> Iterator[Shared]:
    monkeypatch.setattr(
        "raft.ipc.discovery._STARTUP_TIMEOUT", WAIT_TIMEOUT
    )  # the machine may be busy
    shared = Shared(timeout=WAIT_TIMEOUT)
    with subprocess.Popen([sys.executable, "-m", "raft", "serve"], env=os.environ | more) as node:
        try:
            yield shared
        finally:
            shared.close()
            node.terminate()
    assert node.returncode == 0


def test_programs_and_commands_find_the_node_and_its_data_stays(monkeypatch):
    with serving(monkeypatch) as shared:
        assert shared.counter("visits").add() == 1  # at once: it waits for the socket
        assert "counter/visits: 1" in raft("status").stdout
        second = raft("serve")
        assert second.returncode == 1
        assert "is already running in this directory" in second.stderr
    assert "For development, run `raft serve`" in raft("status").stderr

    with serving(monkeypatch) as shared:
        assert shared.counter("visits").add() == 2


def test_with_members_it_is_a_server_of_that_cluster(monkeypatch, folder):
    members = f"n1={free_address()}"
    with serving(monkeypatch, HOST="n1", MEMBERS=members, FOLDER=f"{folder}/data/n1") as shared:
        assert shared.counter("visits").add() == 1

    assert [each.name for each in (folder / "data").iterdir()] == ["n1"]
    found = raft("recover", "--json", HOST="n1", MEMBERS=members)
    assert '"id": "n1"' in found.stdout, found.stderr


@pytest.mark.parametrize("name", ["SECRET_FILE", "RAFT_TLS", "RAFT_LISTEN"])
def test_a_server_that_lacks_its_members_does_not_run_alone(folder, name):
    done = raft("serve", HOST="n1", **{name: "127.0.0.1:1"})

    assert done.returncode == 1
    assert "MEMBERS is ''" in done.stderr
    assert not (folder / "data/dev").exists()


def test_a_folder_too_deep_for_a_socket_gets_advice_and_no_data(folder, monkeypatch):
    (deep := folder / ("deep" * 30)).mkdir()
    monkeypatch.chdir(deep)

    assert "Set RAFT_SOCKET to a shorter path" in raft("serve").stderr
    assert list(deep.iterdir()) == []


def test_a_given_address_comes_before_the_variable_and_that_before_the_folder(folder, monkeypatch):
    assert find_address() == ""
    (folder / "data").mkdir()
    (folder / "data/raft.sock").touch()
    assert find_address() == f"unix://{folder}/data/raft.sock"
    monkeypatch.setenv("RAFT_SOCKET", "unix:///run/a.sock")
    assert find_address() == "unix:///run/a.sock"
    assert find_address("unix:///run/b.sock") == "unix:///run/b.sock"


def test_without_a_node_the_error_says_how_to_start_one():
    with pytest.raises(InvalidConfigError, match="run `raft serve` in this folder"):
        Shared(timeout=0.1).counter("visits").add()
