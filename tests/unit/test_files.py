"""Test the ownership, permissions and path checks of a node's files and directories."""

import errno
import fcntl
import os

import pytest

import raft.util.system
from raft.backup import write_backup
from raft.errors import SnapshotCorruptError, SnapshotError, StoreError
from raft.snapshots import FileSnapshotStore
from raft.types import Configuration
from raft.util.files import (
    check_file,
    make_directories,
    open_file,
    read_file,
    warn_if_insecure,
)
from raft.util.system import sync, sync_directory
from raftsqlite import SQLiteStore

NOT_REGULAR = r"regular file|symbolic links|a directory"


@pytest.fixture(autouse=True)
def generous_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def mode(path):
    return os.stat(path).st_mode & 0o777


def everything(folder):
    """Return the modes of all that is below a folder, by kind."""
    files, directories = {}, {}
    for parent, names, file_names in os.walk(folder):
        directories |= {name: mode(os.path.join(parent, name)) for name in names}
        files |= {name: mode(os.path.join(parent, name)) for name in file_names}
    return files, directories


def snapshot_in(folder):
    store = FileSnapshotStore(folder)
    sink = store.create(1, 5, 2, Configuration(), 0)
    sink.write(b"state")
    sink.close()
    return store, sink.id()


def test_nobody_else_reads_what_a_node_keeps(tmp_path):
    with SQLiteStore(tmp_path / "a" / "b" / "raft.db") as log:
        log.set(b"key", b"value")
        log.backup(tmp_path / "a" / "backup.db")
        store, snapshot_id = snapshot_in(tmp_path / "a" / "b")
        meta, reader = store.open(snapshot_id)
        with reader:
            write_backup(meta, reader, tmp_path / "a" / "backup.zip")

        files, directories = everything(tmp_path)

    assert {"raft.db", "raft.db-wal", "raft.db.lock", "raft.db.mark", "raft.db.reserve"} <= set(
        files
    )
    assert {"meta.json", "state.bin", "backup.db", "backup.zip"} <= set(files)
    assert set(files.values()) == {0o600}, files
    assert set(directories.values()) == {0o700}, directories


def test_a_world_readable_data_file_logs_a_warning(tmp_path, caplog):
    with SQLiteStore(tmp_path / "raft.db"):
        assert "other users" not in caplog.text
    os.chmod(tmp_path / "raft.db", 0o644)
    os.chmod(tmp_path / "raft.db.lock", 0o644)

    with SQLiteStore(tmp_path / "raft.db"):
        pass

    warning = f"data file is readable by other users (fix with chmod 600) path={tmp_path}/raft.db"
    assert warning in caplog.text
    assert mode(tmp_path / "raft.db.lock") == 0o600  # who reads it could lock it


@pytest.mark.parametrize("open_store", [lambda p: SQLiteStore(p / "raft.db"), FileSnapshotStore])
def test_a_directory_that_anybody_may_write_to_is_warned_of(tmp_path, caplog, open_store):
    (tmp_path / "snapshots").mkdir()
    for folder in (tmp_path, tmp_path / "snapshots"):
        folder.chmod(0o777)

    store = open_store(tmp_path)

    assert "directory is world-writable" in caplog.text
    if isinstance(store, SQLiteStore):
        store.close()


def test_a_store_does_not_lie_where_all_users_put_their_files(tmp_path):
    """SQLite carries out a journal that somebody puts beside it, and deletes what that names."""
    tmp_path.chmod(0o1777)

    with pytest.raises((OSError, StoreError), match="all users share this directory"):
        SQLiteStore(tmp_path / "raft.db")

    assert list(tmp_path.iterdir()) == []


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_a_store_does_not_lie_in_the_directory_of_another_user(tmp_path):
    os.chown(tmp_path, 12345, -1)

    with pytest.raises((OSError, StoreError), match="belongs to user 12345"):
        SQLiteStore(tmp_path / "raft.db")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
@pytest.mark.parametrize("user", [0, 1000])
def test_the_file_of_another_user_is_not_written_to(tmp_path, monkeypatch, user):
    """That user may have it open already, and read what is put there. Root is a user, too."""
    path = tmp_path / "raft.db.lock"
    path.write_bytes(b"")
    os.chown(path, 12345, -1)
    monkeypatch.setattr(os, "geteuid", lambda: user)

    with pytest.raises(PermissionError, match="belongs to user 12345"):
        open_file(path, os.O_RDWR)
    os.close(open_file(path))


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
@pytest.mark.parametrize("suffix", ["", "-wal", ".lock", ".mark"])
def test_a_store_does_not_use_what_another_user_has_put_there(tmp_path, suffix):
    """That user would read each command, or replace the state by a write-ahead log of its own."""
    SQLiteStore(tmp_path / "raft.db").close()
    path = tmp_path / f"raft.db{suffix}"
    path.touch()
    os.chown(path, 12345, -1)

    with pytest.raises((OSError, StoreError), match="belongs to user 12345"):
        SQLiteStore(tmp_path / "raft.db")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root gives files away")
def test_the_snapshots_of_another_user_are_not_taken_over(tmp_path):
    """In a folder where anybody may make files, that would be another user's state."""
    (tmp_path / "snapshots").mkdir()
    os.chown(tmp_path / "snapshots", 12345, -1)

    with pytest.raises(SnapshotError, match="belongs to user 12345"):
        FileSnapshotStore(tmp_path)


def make_fifo(path):
    os.mkfifo(path)


def make_directory(path):
    path.mkdir()


def make_link(path):
    (path.parent / "victim").write_bytes(b"precious")
    path.symlink_to(path.parent / "victim")


@pytest.mark.parametrize("make", [make_fifo, make_directory, make_link])
def test_a_non_regular_file_is_rejected_without_blocking(tmp_path, make):
    path = tmp_path / "file"
    make(path)

    for use in (open_file, check_file, lambda path: read_file(path, 10)):
        with pytest.raises(OSError, match=NOT_REGULAR):
            use(path)


@pytest.mark.parametrize("make", [make_fifo, make_directory, make_link])
@pytest.mark.parametrize("suffix", [".lock", ".mark", ".reserve", "-wal"])
def test_the_auxiliary_files_of_a_store_must_be_regular_files(tmp_path, make, suffix):
    with SQLiteStore(tmp_path / "raft.db", reserve_bytes=4096) as store:
        store.set(b"key", b"value")
    (tmp_path / f"raft.db{suffix}").unlink(missing_ok=True)
    make(tmp_path / f"raft.db{suffix}")

    if suffix == ".reserve":
        SQLiteStore(tmp_path / "raft.db").close()  # goes on without
    else:
        with pytest.raises((OSError, StoreError), match=NOT_REGULAR):
            SQLiteStore(tmp_path / "raft.db")

    victim = tmp_path / "victim"
    assert not victim.exists() or victim.read_bytes() == b"precious"


def test_a_file_that_is_too_large_is_not_read(tmp_path):
    (tmp_path / "file").write_bytes(b"12345")

    assert read_file(tmp_path / "file", 5) == b"12345"
    with pytest.raises(OSError, match="larger than 4 bytes"):
        read_file(tmp_path / "file", 4)


def test_directories_that_are_there_stay_as_they_are(tmp_path, caplog):
    make_directories(tmp_path / "a" / "b")
    (tmp_path / "a").chmod(0o750)
    make_directories(tmp_path / "a" / "b")

    assert (mode(tmp_path / "a"), mode(tmp_path / "a" / "b")) == (0o750, 0o700)
    warn_if_insecure(tmp_path / "gone", tmp_path / "a")
    assert not caplog.records


@pytest.mark.parametrize("name", ["meta.json", "state.bin"])
@pytest.mark.parametrize("make", [make_fifo, make_directory, make_link])
def test_a_snapshot_of_anything_else_than_files_holds_nobody_up(tmp_path, name, make):
    store, snapshot_id = snapshot_in(tmp_path)
    path = tmp_path / "snapshots" / snapshot_id / name
    path.unlink()
    make(path)

    listed = store.list()
    with pytest.raises(Exception, match=snapshot_id):
        store.open(snapshot_id)

    assert len(listed) == (0 if name == "meta.json" else 1)
    assert FileSnapshotStore(tmp_path).list() == listed


def test_a_snapshot_with_a_hole_is_not_read(tmp_path):
    """A hole of an exabyte takes no room in a copied directory, and centuries to read."""
    store, snapshot_id = snapshot_in(tmp_path)
    os.truncate(tmp_path / "snapshots" / snapshot_id / "state.bin", 1 << 42)

    with pytest.raises(SnapshotCorruptError):
        store.open(snapshot_id)


def test_links_among_snapshots_are_not_followed(tmp_path):
    """One in a copied directory may lead to the snapshots of another node, and remove them."""
    (tmp_path / "other").mkdir()
    _, snapshot_id = snapshot_in(tmp_path / "other")
    others = tmp_path / "other" / "snapshots"
    (tmp_path / "node" / "snapshots").mkdir(parents=True)
    (tmp_path / "node" / "snapshots" / snapshot_id).symlink_to(others / snapshot_id)
    store = FileSnapshotStore(tmp_path / "node")

    assert store.list() == []
    for use in (store.open, store.settle):
        with pytest.raises(SnapshotError, match="is a link to"):
            use(snapshot_id)

    (tmp_path / "linked").mkdir()
    (tmp_path / "linked" / "snapshots").symlink_to(others)
    with pytest.raises(SnapshotError, match="use the target path"):
        FileSnapshotStore(tmp_path / "linked")


def test_where_there_is_a_stronger_sync_it_is_taken(tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(raft.util.system, "_FULL_SYNC", fcntl.F_GETFL)
    monkeypatch.setattr(fcntl, "fcntl", lambda _, command: asked.append(command))
    monkeypatch.setattr(os, "fsync", lambda _: asked.append("fsync"))

    with open(tmp_path / "file", "wb") as file:
        sync(file.fileno())

    assert asked == [fcntl.F_GETFL]


@pytest.mark.parametrize(("number", "is_refused"), [(errno.EINVAL, False), (errno.EIO, True)])
def test_a_network_drive_that_cannot_sync_folders_is_no_fault(
    tmp_path, monkeypatch, number, is_refused
):
    def fail(_):
        raise OSError(number, "no")

    monkeypatch.setattr(os, "fsync", fail)
    monkeypatch.setattr("raft.util.system._FULL_SYNC", None)  # or macOS would not call `fsync`

    if is_refused:
        with pytest.raises(OSError, match="no"):
            sync_directory(tmp_path)
    else:
        sync_directory(tmp_path)


@pytest.mark.parametrize(("mode", "is_warned"), [(0o440, False), (0o444, True)])
def test_root_may_give_a_secret_to_our_group(monkeypatch, caplog, mode, is_warned):
    """So Kubernetes mounts one, and nobody can change that mode."""
    with monkeypatch.context() as patch:
        patch.setattr(os, "geteuid", lambda: 10001)
        patch.setattr(os, "stat", lambda _: os.stat_result((mode, 0, 0, 1, 0, 10001, 0, 0, 0, 0)))
        raft.util.files.warn_if_secret_exposed("secret", "secret")

    assert ("the secret is readable by other users" in caplog.text) == is_warned
