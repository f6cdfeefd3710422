"""Test saving a backup to a single file and restoring it."""

import errno
import gzip
import io
import os
import tracemalloc
import zipfile
from pathlib import Path

import pytest

from raft import NotLeaderError, RestoreFailedError, SnapshotCorruptError, SnapshotError
from raft.backup import open_backup, restore_backup, save_backup, write_backup
from raft.testing.cluster import Cluster
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.backups import take_snapshot
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count

pytestmark = [pytest.mark.slow, pytest.mark.real_time]


def test_a_backup_can_be_restored_in_another_cluster(tmp_path: Path) -> None:
    path = tmp_path / "monday.raft"
    with Cluster(1) as cluster:
        apply_count(cluster.leader(), 5)
        saved = save_backup(cluster.leader().node, path)
    with Cluster(3) as cluster:
        leader = cluster.leader()

        restored = restore_backup(leader.node, path, WAIT_TIMEOUT)

        assert (restored, restored.checksum) == (saved, saved.checksum)
        assert cluster.assert_same_state() == [b"command-%d" % n for n in range(5)]
    assert [file.name for file in tmp_path.iterdir()] == ["monday.raft"]


def test_a_backup_goes_into_an_open_file_and_comes_from_one(tmp_path: Path) -> None:
    with Cluster(1) as cluster:
        leader = cluster.leader()
        apply_count(leader, 2)
        with gzip.open(tmp_path / "monday.gz", "wb") as file:
            saved = save_backup(leader.node, file)
        apply_count(leader, 2, b"tuesday")

        with gzip.open(tmp_path / "monday.gz") as file:
            assert restore_backup(leader.node, file, WAIT_TIMEOUT) == saved
            assert not file.closed

        assert cluster.assert_same_state() == [b"command-0", b"command-1"]


def test_the_partial_output_of_a_failed_backup_is_invalid(backup: Path) -> None:
    file = io.BytesIO()
    with open_backup(backup) as (meta, reader), pytest.raises(SnapshotCorruptError):
        write_backup(meta, io.BytesIO(reader.read()[:-1]), file)

    with pytest.raises(SnapshotCorruptError, match="not a valid backup"):
        open_backup(file).__enter__()


def test_a_follower_gives_a_backup_and_takes_none(tmp_path: Path) -> None:
    path = tmp_path / "backup"
    with Cluster(3) as cluster:
        apply_count(cluster.leader(), 5)
        cluster.assert_same_state()
        follower = cluster.followers()[0].node

        save_backup(follower, path)

        with pytest.raises(NotLeaderError):
            restore_backup(follower, path)


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    with Cluster(1) as cluster:
        apply_count(cluster.leader(), 50)
        save_backup(cluster.leader().node, tmp_path / "backup")
    return tmp_path / "backup"


def copy(backup: Path, target: Path) -> None:
    with open_backup(backup) as (meta, reader):
        write_backup(meta, reader, target)


def test_a_backup_is_an_archive_that_other_programs_read(backup: Path) -> None:
    with zipfile.ZipFile(backup) as archive:
        assert archive.testzip() is None
        assert archive.namelist() == ["state.bin", "meta.json"]


def test_one_changed_byte_is_found(backup: Path) -> None:
    data = bytearray(backup.read_bytes())
    data[200] ^= 1
    backup.write_bytes(data)

    with pytest.raises(SnapshotCorruptError), open_backup(backup):
        raise AssertionError("it was opened")


@pytest.mark.parametrize("rest", [0, 30, 400])
def test_a_backup_that_was_cut_off_is_refused(backup: Path, rest: int) -> None:
    backup.write_bytes(backup.read_bytes()[:rest])

    with pytest.raises(SnapshotCorruptError, match="is not a valid backup"), open_backup(backup):
        raise AssertionError("it was opened")


def test_metadata_that_unpack_to_gigabytes_take_no_memory(backup: Path) -> None:
    with (
        zipfile.ZipFile(backup, "w", zipfile.ZIP_DEFLATED) as archive,
        archive.open("meta.json", "w") as meta,
    ):
        for _ in range(200):
            meta.write(bytes(1 << 20))
    tracemalloc.start()

    with pytest.raises(SnapshotError), open_backup(backup):
        pass

    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 64 << 20


def test_a_content_that_was_compressed_is_not_unpacked(backup: Path) -> None:
    """A thousand bytes may stand for terabytes, and reading them would take days."""
    with zipfile.ZipFile(backup) as archive:
        files = {name: archive.read(name) for name in archive.namelist()}
    with zipfile.ZipFile(backup, "w", zipfile.ZIP_BZIP2) as archive:
        for name, content in files.items():
            archive.writestr(name, content)

    with pytest.raises(SnapshotError, match=r"is compressed, .*repack it with `zip -0`"):
        open_backup(backup).__enter__()


def test_an_archive_of_many_files_is_not_read(backup: Path) -> None:
    """Millions of names would take minutes, and gigabytes."""
    with zipfile.ZipFile(backup, "a") as archive:
        for number in range(2000):
            archive.writestr(f"file-{number}", b"")

    with pytest.raises(SnapshotCorruptError, match="too many files"):
        open_backup(backup).__enter__()


def test_a_backup_that_would_block_is_refused(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "backup")

    for path in (tmp_path / "backup", tmp_path):
        with pytest.raises(SnapshotError, match=r"not a regular file: '.*'$"):  # keep the folder!
            open_backup(path).__enter__()


def test_errors_of_who_reads_a_backup_stay_as_they_are(backup: Path) -> None:
    for error in (TimeoutError("no answer in time"), KeyError("mine"), RuntimeError("mine")):
        with pytest.raises(type(error)) as raised, open_backup(backup):
            raise error
        assert raised.value is error


def test_another_file_is_not_replaced_by_a_backup(backup: Path, tmp_path: Path) -> None:
    keys = tmp_path / "authorized_keys"
    keys.write_text("mine")

    with (
        open_backup(backup) as (meta, reader),
        pytest.raises(SnapshotError, match="is not a backup: choose another name"),
    ):
        write_backup(meta, reader, keys)

    assert keys.read_text() == "mine"


def test_only_backups_are_replaced_and_no_other_archives(backup: Path) -> None:
    with open_backup(backup) as (meta, reader):
        content = reader.read()
    document = backup.with_name("thesis.docx")
    with zipfile.ZipFile(document, "w") as archive:
        archive.writestr("word/document.xml", "years of work")

    write_backup(meta, io.BytesIO(content), backup)
    with pytest.raises(SnapshotError, match="is not a backup: choose another name"):
        write_backup(meta, io.BytesIO(content), document)

    with zipfile.ZipFile(document) as archive:
        assert archive.namelist() == ["word/document.xml"]


def test_an_empty_file_is_replaced(backup: Path) -> None:
    """As in `raft backup $(mktemp)`."""
    empty = backup.with_name("empty")
    empty.touch()

    copy(backup, empty)

    with open_backup(empty) as (meta, _):
        assert meta.size


@pytest.mark.parametrize("is_there", [False, True])
def test_a_link_stays_and_its_file_is_written(backup: Path, is_there: bool) -> None:
    far, link, latest = (backup.parent / name for name in ("disk/monday", "link", "latest"))
    far.parent.mkdir()
    if is_there:
        far.touch()
    link.symlink_to("disk/monday")
    latest.symlink_to(link)

    copy(backup, latest)

    assert (latest.readlink(), link.readlink()) == (link, Path("disk/monday"))
    with open_backup(far) as (meta, _):
        assert meta.size


@pytest.mark.parametrize("target", ["notes", "fifo", ".", "link"])
def test_a_link_to_anything_else_is_refused(backup: Path, target: str) -> None:
    notes, link = backup.with_name("notes"), backup.with_name("link")
    notes.write_text("mine")
    os.mkfifo(backup.with_name("fifo"))
    link.symlink_to(target)

    with pytest.raises(SnapshotError, match=r"is not a backup|symbolic links"):
        copy(backup, link)

    assert (link.readlink(), notes.read_text()) == (Path(target), "mine")
    assert sorted(os.listdir(backup.parent)) == ["backup", "fifo", "link", "notes"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_the_link_of_another_user_is_not_followed(backup: Path) -> None:
    link = backup.with_name("link")
    link.symlink_to("elsewhere")
    os.lchown(link, 12345, -1)

    with pytest.raises(SnapshotError, match="belongs to user 12345"):
        copy(backup, link)

    assert not backup.with_name("elsewhere").exists()


def test_a_backup_removes_old_temporary_files_of_killed_backups(backup: Path) -> None:
    old, new, other = (
        backup.with_name(f"{name}.tmp")
        for name in (f"backup.{'0' * 16}", f"backup.{'1' * 16}", "backup.mine")
    )
    for path in (old, new, other):
        path.write_bytes(b"half")
    for path in (old, other):
        os.utime(path, (0, 0))

    with open_backup(backup) as (meta, reader):
        write_backup(meta, io.BytesIO(reader.read()), backup)

    assert sorted(backup.parent.iterdir()) == sorted([backup, new, other])


def test_leftovers_of_other_names_go_but_no_files_of_other_programs(backup: Path) -> None:
    """Backups by cron have the hour in their names, so no name comes again."""
    killed, foreign = (backup.with_name(f"{name}.{'0' * 16}.tmp") for name in ("monday", "notes"))
    killed.write_bytes(backup.read_bytes()[:100])
    with zipfile.ZipFile(foreign, "w") as archive:
        archive.writestr("word/document.xml", "years of work")
    for path in (killed, foreign):
        os.utime(path, (0, 0))

    copy(backup, backup)

    assert sorted(backup.parent.iterdir()) == [backup, foreign]


def test_a_backup_that_is_only_slow_is_no_leftover(backup: Path) -> None:
    with open_backup(backup) as (meta, reader):
        content = reader.read()

    class Slow(io.BytesIO):
        def read(self, size: int | None = -1, /) -> bytes:
            (unfinished,) = backup.parent.glob("*.tmp")
            os.utime(unfinished, (0, 0))
            copy(backup, backup)
            return super().read(size)

    write_backup(meta, Slow(content), backup.with_name("slow"))

    assert sorted(os.listdir(backup.parent)) == ["backup", "slow"]


def test_a_share_that_cannot_make_names_durable_takes_backups(
    backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: object) -> None:
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr("raft.snapshots.archive.sync_directory", refuse)
    with open_backup(backup) as (meta, reader):
        write_backup(meta, reader, backup.with_name("copy"))

    with open_backup(backup.with_name("copy")) as (copied, _):
        assert copied == meta


def test_a_backup_that_is_not_there_is_named(tmp_path: Path) -> None:
    with pytest.raises(SnapshotError, match=r"cannot read the backup .*absent"):
        open_backup(tmp_path / "absent").__enter__()


def test_an_older_backup_stays_when_the_next_one_fails(backup: Path) -> None:
    before = backup.read_bytes()

    class Broken:
        def read(self, size: int = -1, /) -> bytes:
            raise OSError("the disk of the source")

        def close(self) -> None:
            """Nothing is open."""

    with Cluster(1) as cluster:
        apply_count(cluster.leader(), 5)
        meta, _ = take_snapshot(cluster.leader())

        with pytest.raises(SnapshotError, match="cannot write the backup"):
            write_backup(meta, Broken(), backup)

    assert backup.read_bytes() == before
    assert [file.name for file in backup.parent.iterdir()] == ["backup"]


def test_backups_to_one_path_at_a_time_do_not_spoil_each_other(backup: Path) -> None:
    """The slower one ends after another has failed, and a third has begun."""
    with open_backup(backup) as (meta, reader):
        content = reader.read()

    class During(io.BytesIO):
        """Has other backups written while it is read."""

        def read(self, size: int | None = -1, /) -> bytes:
            if self.tell() == 0:
                with pytest.raises(SnapshotError):
                    write_backup(meta, io.BytesIO(content[:-1]), backup)
                write_backup(meta, io.BytesIO(content), backup)
            return super().read(size)

    write_backup(meta, During(content), backup)

    with open_backup(backup) as (_, reader):
        assert reader.read() == content
    assert os.listdir(backup.parent) == [backup.name]


def test_a_compressed_file_gets_the_command_that_unpacks_it(tmp_path):
    (path := tmp_path / "app.sql.gz").write_bytes(gzip.compress(b"BEGIN; COMMIT;"))

    with pytest.raises(SnapshotError, match="gunzip -c FILE"), open_backup(path):
        pass


def test_a_backup_that_was_cut_is_not_said_to_have_too_many_files(backup: Path) -> None:
    backup.write_bytes(backup.read_bytes()[:-40])

    with pytest.raises(SnapshotCorruptError, match="not a zip file"):
        open_backup(backup).__enter__()


def test_text_after_a_backup_is_ignored(backup: Path) -> None:
    backup.write_bytes(backup.read_bytes() + b"logout\n")

    with open_backup(backup) as (meta, reader):
        assert len(reader.read()) == meta.size


def test_a_restore_that_runs_out_of_stack_names_the_recursion_limit(backup: Path) -> None:
    class Recursive(RecordingFSM):
        def restore(self, reader):
            self.restore(reader)

    with (
        Cluster(1, make_fsm=Recursive) as cluster,
        pytest.raises(RestoreFailedError, match=r"sys\.setrecursionlimit"),
    ):
        restore_backup(cluster.leader().node, backup, WAIT_TIMEOUT)
