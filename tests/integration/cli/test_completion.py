"""Test shell tab completion for the `raft` command."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from raft.cli.main import main
from raft.endpoint import Endpoint
from raft.shared import Shared, SharedMachine
from raft.shared.fsm.commands import SetKeys
from raft.testing.cluster import Cluster
from tests.integration.cluster.helpers import WAIT_TIMEOUT

argcomplete = pytest.importorskip("argcomplete")

Tab = Callable[[str], list[str]]


def asking(line: str, said: Path) -> dict[str, str]:
    """Return the variables by which a shell asks."""
    asked = {"_ARGCOMPLETE": "1", "COMP_LINE": line, "COMP_POINT": str(len(line))}
    return asked | {"_ARGCOMPLETE_STDOUT_FILENAME": str(said)}


@pytest.mark.slow
def test_a_shell_completes_commands(tmp_path: Path) -> None:
    environment = os.environ | asking("raft t", tmp_path / "said")

    subprocess.run([sys.executable, "-m", "raft"], env=environment, check=True, timeout=60)

    assert (tmp_path / "said").read_text().split() == ["transfer"]


@pytest.fixture
def tab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Tab:
    """Completes a line in this process, in a folder with one file."""
    (tmp_path / "work").mkdir()
    (tmp_path / "work/monday.raft").touch()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("RAFT_SOCKET", f"unix://{tmp_path}/s")
    finder = argcomplete.CompletionFinder
    monkeypatch.setattr(finder, "_init_debug_stream", lambda _: None, raising=False)

    def tab(line: str) -> list[str]:
        with (tmp_path / "said").open("w") as said:
            ask = partial(finder(), exit_method=sys.exit, output_stream=said)
            monkeypatch.setattr(argcomplete, "autocomplete", ask)
            for name, value in asking(line, tmp_path / "said").items():
                monkeypatch.setenv(name, value)
            with pytest.raises(SystemExit):
                main([])
        return sorted((tmp_path / "said").read_text().replace("\\", "").split())

    return tab


@pytest.fixture
def cluster(tab: Tab, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr("raft.cli.completion._COMPLETION_TIMEOUT", WAIT_TIMEOUT)
    with (
        Cluster(1, make_fsm=SharedMachine) as cluster,
        Endpoint(cluster.leader().node, os.environ["RAFT_SOCKET"]),
    ):
        yield cluster


@pytest.mark.slow
def test_servers_are_offered_to_the_commands_that_can_take_them(
    cluster: Cluster, tab: Tab, monkeypatch: pytest.MonkeyPatch
) -> None:
    voter = cluster.leader().id
    cluster.leader().node.add_nonvoter("reader", "reader:1").result(WAIT_TIMEOUT)

    assert tab("raft remove ") == tab("raft move ") == sorted([voter, "reader"])
    assert tab("raft demote ") == tab("raft transfer ") == tab("raft replace ") == [voter]
    assert tab("raft add ") == ["reader"]
    assert tab("raft add reader ") == ["reader:1"]
    address = os.environ["RAFT_SOCKET"]
    monkeypatch.delenv("RAFT_SOCKET")
    assert tab(f"raft --socket {address} demote ") == [voter]
    assert tab(f"raft demote --socket {address} ") == [voter]


def test_shared_parts_are_offered(cluster: Cluster, tab: Tab) -> None:
    shared = Shared(cluster.leader().node)
    shared.dict("flags").set("dark", True)
    shared._parts.apply(SetKeys("dict/x\x1b[2J", {"a": b"\1"}, None, None))

    with shared.lock("report"):
        assert tab("raft shared ") == ["dict/flags"]
        assert tab("raft shared --free ") == ["lock/report"]
    shared.queue("mails").put(1)
    assert tab("raft shared --free q") == ["queue/mails"]


def test_files_are_offered_only_for_files(tab: Tab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft.cli.completion._COMPLETION_TIMEOUT", 0.0)

    assert tab("raft restore ") == tab("raft inspect ") == ["monday.raft"]
    assert tab("raft remove ") == tab("raft lock ") == tab("raft config get ") == []
    assert tab("raft config set tr") == ["trailing_logs="]
    assert tab("raft config set-all priority=1 snapshot_t") == ["snapshot_threshold="]
    assert tab("raft help replac") + tab("raft help ref") == ["replace", "references"]
    assert tab("raft remove --q") == ["--quiet"]
