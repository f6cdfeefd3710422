"""Test writing backups to shell pipes and restoring from them."""

import io
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from raft.backup import open_backup, save_backup
from raft.cli import pipes
from raft.cli.main import main
from raft.endpoint import Endpoint
from raft.testing.cluster import Cluster
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
Inherit = Callable[[int], str]


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A served node with two commands. The working directory is empty."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("RAFT_SOCKET", f"unix://{tmp_path}/s")
    with Cluster(1) as cluster, Endpoint(cluster.leader().node, f"unix://{tmp_path}/s"):
        apply_count(cluster.leader(), 2)
        yield cluster


@pytest.fixture
def inherit() -> Iterator[Inherit]:
    """Makes a descriptor such as a shell passes on, and returns its name."""
    with ExitStack() as opened:

        def inherit(descriptor: int) -> str:
            opened.callback(os.close, descriptor)
            os.set_inheritable(descriptor, True)
            return f"/dev/fd/{descriptor}"

        yield inherit


def is_whole(data: bytes) -> bool:
    with open_backup(io.BytesIO(data)) as (meta, _):
        return data.startswith(b"PK") and meta.size > 0 and data[-22:].startswith(b"PK\5\6")


def test_a_backup_goes_through_the_pipes_of_a_shell(cluster: Cluster) -> None:
    def shell(line: str) -> str:
        line = line.replace("raft ", f"'{sys.executable}' -m raft ")
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        return subprocess.check_output(line, shell=True, env=environment, text=True, timeout=60)

    shell("raft backup - | gzip > monday.gz")
    assert os.listdir() == ["monday.gz"]
    apply_count(cluster.leader(), 2, b"tuesday")

    said = shell("gzip -d < monday.gz | raft restore -")

    assert cluster.assert_same_state() == [b"command-0", b"command-1"]
    (kept,) = Path.cwd().glob("before-*.raft")
    assert f"the previous state is in {kept}" in said


@pytest.mark.parametrize("name", ["-", "/dev/fd/1", "link"])
def test_standard_output_gets_the_backup_and_nothing_else(
    cluster: Cluster, capfdbinary: pytest.CaptureFixture[bytes], name: str
) -> None:
    os.symlink("/dev/fd/1", "link")

    assert main(["backup", name]) == 0

    written, errors = capfdbinary.readouterr()
    assert is_whole(written)
    assert (errors, os.listdir(), os.readlink("link")) == (b"", ["link"], "/dev/fd/1")
    with pytest.raises(SystemExit, match="2"):
        main(["backup", name, "--json"])
    assert capfdbinary.readouterr().out == b""


def test_a_file_that_is_opened_for_appending_gets_a_whole_backup(
    cluster: Cluster, inherit: Inherit, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["backup", inherit(os.open("new", os.O_WRONLY | os.O_CREAT | os.O_APPEND))]) == 0

    assert is_whole(Path("new").read_bytes())
    assert main(["inspect", inherit(os.open("new", os.O_RDONLY))]) == 0
    assert "backup is intact: " in capsys.readouterr().out


def test_a_named_pipe_takes_a_backup_and_gives_one(cluster: Cluster) -> None:
    os.mkfifo("pipe")

    with ThreadPoolExecutor() as threads:
        reading = threads.submit(main, ["inspect", "pipe"])
        assert main(["backup", "pipe"]) == 0
        assert reading.result(WAIT_TIMEOUT) == 0

    assert Path("pipe").is_fifo()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_the_named_pipe_of_another_user_gets_no_backup(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    os.mkfifo("pipe")
    os.chown("pipe", 12345, -1)

    with open(os.open("pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as reading:
        assert main(["backup", "pipe"]) == 1
        assert reading.read() == b""

    assert "belongs to user 12345" in capsys.readouterr().err


def test_a_device_takes_a_backup_and_stays(cluster: Cluster) -> None:
    """As a trial that the state can be read."""
    with pipes.open_destination(os.devnull) as place:
        assert not isinstance(place, str)
        assert save_backup(cluster.leader().node, place).size


def test_a_backup_that_nobody_reads_has_failed(
    cluster: Cluster, inherit: Inherit, capsys: pytest.CaptureFixture[str]
) -> None:
    """Unlike `raft status | head -1`."""
    reading, writing = os.pipe()
    os.close(reading)

    assert main(["backup", inherit(writing)]) == 1

    assert "cannot write the backup: " in capsys.readouterr().err


@pytest.mark.parametrize(
    ("data", "told"),
    [
        (b"", "the input is empty"),
        (b"\x1f\x8b\x08", "unpack it"),
        (b"PK\3\4", "not a valid backup"),
    ],
)
def test_an_invalid_piped_backup_restores_nothing(
    cluster: Cluster, inherit: Inherit, capsys: pytest.CaptureFixture[str], data: bytes, told: str
) -> None:
    reading, writing = os.pipe()
    os.write(writing, data)
    os.close(writing)

    assert main(["restore", inherit(reading)]) == 1

    assert told in capsys.readouterr().err
    assert (cluster.assert_same_state(), os.listdir()) == ([b"command-0", b"command-1"], [])


@pytest.mark.parametrize("command", ["backup", "restore"])
def test_neither_a_terminal_nor_a_file_of_the_command_itself_is_used(
    cluster: Cluster, inherit: Inherit, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    _, terminal = map(inherit, os.openpty())

    with open("own", "w+b") as own:
        assert main([command, terminal]) == main([command, f"/dev/fd/{own.fileno()}"]) == 1

    at_terminal, not_open = capsys.readouterr().err.splitlines()
    assert "a terminal: specify a file name" in at_terminal
    assert "is not open" in not_open
