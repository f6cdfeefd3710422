"""Test `raft import` with files written by raft-boltdb and raft-wal."""

import hashlib
import json
import os
import shutil
import struct
from pathlib import Path

import pytest

from raft import Config
from raft.cli.import_hashicorp import (
    _decode_wal_entry,
    _fnv1a_64,
    _read_wal_entries,
    read_bolt,
    read_go_server,
)
from raft.cli.main import main
from raft.errors import StoreError
from raft.folder import open_node
from raft.testing.fsm import RecordingFSM

VECTORS = Path(__file__).parents[2] / "vectors" / "hashicorp"
WAIT_TIMEOUT = 20.0  # seconds


@pytest.mark.parametrize("name", ["raft.db", "raft-newtime.db"])
def test_a_bolt_file_is_read_to_the_byte(name: str) -> None:
    path = VECTORS / "raft-boltdb" / name
    expected = json.loads(path.with_name(f"{name}.expected.json").read_text())["entries"]

    buckets = read_bolt(path.read_bytes())

    found = [
        (bucket.decode(), key.hex(), value.hex())
        for bucket, items in buckets.items()
        for key, value in items.items()
    ]
    assert found == [(each["bucket"], each["key_hex"], each["value_hex"]) for each in expected]


def test_a_bolt_file_of_many_pages_is_read() -> None:
    path = VECTORS / "raft-boltdb" / "raft-pages.db"
    expected = json.loads(path.with_name("raft-pages.db.expected.json").read_text())

    logs = read_bolt(path.read_bytes())[b"logs"]

    digest = hashlib.sha256(b"".join(key + value for key, value in logs.items())).hexdigest()
    assert digest == expected["sha256_of_logs_bucket_keys_and_values_in_order"]


def test_a_wal_is_read_without_what_was_truncated() -> None:
    found = read_go_server(VECTORS / "raft-wal")

    assert [log.index for log in found.logs] == list(range(2, 22))
    assert found.term == 3
    assert all(log.is_intact() for log in found.logs)


def go_folder(folder: Path) -> Path:
    folder.mkdir()
    shutil.copyfile(VECTORS / "raft-boltdb" / "raft.db", folder / "raft.db")
    return folder


def test_import_makes_a_folder_that_a_node_starts_over(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source, folder = go_folder(tmp_path / "go"), tmp_path / "n1"

    assert main(["import", str(source), str(folder)]) == 0

    assert "ends with entry 5 of term" in capsys.readouterr().out
    members = {"node-a": "127.0.0.1:0"}
    config = Config("any", restore_committed_logs=False)
    with open_node(folder, RecordingFSM(), "node-a", members, config=config) as node:
        assert node.last_index() == 5
        assert node.current_term() == 3
        assert len(node.get_configuration().result(WAIT_TIMEOUT).servers) == 3


def test_import_refuses_what_it_cannot_use(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source = go_folder(tmp_path / "go")
    full = tmp_path / "full"
    full.mkdir()
    (full / "x").touch()

    assert main(["import", str(source), str(full)]) == 1
    assert main(["import", str(full), str(tmp_path / "n1")]) == 1
    assert main(["import", str(VECTORS / "raft-wal"), str(tmp_path / "n1")]) == 1
    (source / "raft.db").write_bytes(b"?" * 9000)
    assert main(["import", str(source), str(tmp_path / "n1")]) == 1

    errors = capsys.readouterr().err.splitlines()
    assert "full is not empty: specify a new or empty directory" in errors[0]
    assert "contains no bbolt or raft-wal files" in errors[1]
    assert "the log begins at entry 2, but the snapshots end at 0" in errors[2]
    assert "the file is not a bbolt file" in errors[3]
    assert not (tmp_path / "n1").exists()


def test_a_torn_last_batch_of_a_wal_is_dropped_as_raft_wal_does(tmp_path: Path) -> None:
    shutil.copytree(VECTORS / "raft-wal", tmp_path, dirs_exist_ok=True)
    tail = max(tmp_path.glob("*.wal"))
    data = bytearray(tail.read_bytes())
    data[45] ^= 1  # within the entry; its batch is the only one there
    tail.write_bytes(data)

    assert [log.index for log in read_go_server(tmp_path).logs] == list(range(2, 21))


def test_the_log_may_be_in_a_file_of_another_name(tmp_path: Path) -> None:
    source = go_folder(tmp_path / "go")
    (source / "raft.db").rename(source / "entries.log")
    (source / "LOCK").touch()

    assert len(read_go_server(source).logs) == 5


def test_a_volume_can_be_filled_and_nothing_stays_of_a_failure(tmp_path: Path) -> None:
    source, volume = go_folder(tmp_path / "go"), tmp_path / "volume"
    (volume / "lost+found").mkdir(parents=True)

    assert main(["import", str(VECTORS / "raft-wal"), str(volume)]) == 1
    assert [each.name for each in volume.iterdir()] == ["lost+found"]

    assert main(["import", str(source), str(volume)]) == 0
    assert (volume / "raft.db").exists()
    assert not list(volume.glob("unfinished.*"))


def test_links_in_a_snapshot_lead_nowhere(tmp_path: Path) -> None:
    source, private = go_folder(tmp_path / "go"), tmp_path / "private"
    private.write_bytes(b"secret")
    snapshot = source / "snapshots" / "1-5-1"
    snapshot.mkdir(parents=True)
    (snapshot / "meta.json").symlink_to(private)

    assert main(["import", str(source), str(tmp_path / "n1")]) == 1
    assert not (tmp_path / "n1").exists()


def page(kind: int, elements: list[bytes]) -> bytes:
    return struct.pack("<QHHI", 0, kind, len(elements), 0) + b"".join(elements)


def branch(child: int, times: int) -> bytes:
    return page(1, [struct.pack("<IIQ", 0, 0, child)] * times)


@pytest.mark.parametrize(
    "pages",
    [
        [*(branch(child, 200) for child in range(2, 8)), page(2, [])],
        [branch(1, 1)],
        [page(2, [struct.pack("<IIII", 0, 0, 0, 1 << 30)] * 200)],
    ],
    ids=["pages are shared", "a page is its own child", "values overlap"],
)
def test_a_bolt_file_that_unfolds_is_refused(tmp_path: Path, pages: list[bytes]) -> None:
    fields = struct.pack("<IIIIQQQQQ", 0xED0CDAED, 2, 4096, 0, 1, 0, 0, 9, 1)  # the root is page 1
    meta = page(4, []) + fields + struct.pack("<Q", _fnv1a_64(fields))
    (tmp_path / "raft.db").write_bytes(b"".join(each.ljust(4096, b"\0") for each in [meta, *pages]))

    with pytest.raises(StoreError, match="may be damaged: the bbolt file's pages overlap"):
        read_go_server(tmp_path)


def test_a_wal_that_names_a_segment_twice_is_refused(tmp_path: Path) -> None:
    (tmp_path / f"{1:020d}-{0:016x}.wal").touch()
    segment = {"BaseIndex": 1, "ID": 0, "MinIndex": 1, "MaxIndex": 0}

    with pytest.raises(ValueError, match="is listed twice"):
        _read_wal_entries(tmp_path, json.dumps({"Segments": [segment] * 2}).encode())


def test_an_endless_number_in_a_wal_is_refused() -> None:
    with pytest.raises(ValueError, match="longer than 64 bits"):
        _decode_wal_entry(b"\xff" * 1000)


@pytest.mark.parametrize("name", ["raft.db", "snapshots/1-1-1/state.bin"])
def test_a_file_that_is_mostly_holes_is_not_read(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    source = go_folder(tmp_path / "go")
    (source / "snapshots/1-1-1").mkdir(parents=True)
    (source / "snapshots/1-1-1/meta.json").touch()
    (source / name).touch()
    os.truncate(source / name, 200 << 20)

    assert main(["import", str(source), str(tmp_path / "n1")]) == 1

    assert f"{name} is mostly holes" in capsys.readouterr().err
