"""Input that does not fit in memory ends a command with one line of advice."""

import io
from unittest.mock import Mock

import pytest

from raft import InvalidConfigError
from raft.cli.main import main
from raft.ipc.credentials import read_credentials
from raft.util.files import read_limited


@pytest.fixture
def large_file(tmp_path):
    with open(tmp_path / "large", "wb") as file:
        file.truncate(65 << 20)
    return file.name


@pytest.mark.parametrize("size", [0, 1, 65_536, 131_072])
def test_input_up_to_the_limit_is_read_whole(size):
    assert read_limited(io.BytesIO(b"x" * size), size) == b"x" * size
    assert read_limited(io.BytesIO(b"x" * (size + 1)), size) is None


def test_a_stream_is_not_read_far_beyond_the_limit():
    stream = io.BytesIO(bytes(1_000_000))

    assert read_limited(stream, 100_000) is None
    assert stream.tell() < 200_000


@pytest.mark.parametrize("is_named", [True, False])
def test_oversized_sql_is_refused_unread(large_file, is_named, tmp_path, monkeypatch, capsys):
    with open(large_file) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)

        status = main(["sql", "--folder", str(tmp_path), "--file", large_file if is_named else "-"])

        assert (status, stdin.tell()) == (1, 0)
    assert "larger than 64 MiB. Split the SQL" in capsys.readouterr().err


def test_an_oversized_secret_is_refused(large_file):
    with pytest.raises(InvalidConfigError, match=r"SECRET_FILE .* at most 16 MiB"):
        read_credentials({"SECRET_FILE": large_file}, "tcp://127.0.0.1:1")


def test_a_lack_of_memory_is_reported_in_one_line(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("raft.cli.sql.parse_statements", Mock(side_effect=MemoryError))

    assert main(["sql", "--folder", str(tmp_path), "select 1"]) == 1

    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("raft: out of memory")


def test_a_file_of_exactly_the_limit_is_read(tmp_path):
    (path := tmp_path / "input").write_bytes(b"12345")

    with path.open("rb") as file:
        assert read_limited(file, 5) == b"12345"
