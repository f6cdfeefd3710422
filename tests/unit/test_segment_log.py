"""Test `SegmentLog`, including crashes, disk corruption and operator mistakes."""

import errno
import os
import shutil

import pytest

from raft.errors import (
    DiskFullError,
    LogMovedError,
    LogNotFoundError,
    StoreClosedError,
    StoreError,
    StoreReadOnlyError,
    StoreVersionError,
)
from raft.folder import open_log_store
from raft.stores import InmemStore, SegmentLog, segment_log, segments
from raft.testing.contracts import entries, stored
from raft.types import SEGMENT_LOG_KEY, Log, LogType
from raft.util import system
from raftsqlite import SQLiteStore


@pytest.fixture
def stable():
    return InmemStore()


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "log"


@pytest.fixture
def log(folder, stable):
    with SegmentLog(folder, stable) as log:
        yield log


@pytest.fixture
def small_segments(monkeypatch):
    monkeypatch.setattr(segment_log, "_SEGMENT_BYTES", 2_000)


@pytest.fixture
def crashed(log, folder, tmp_path, stable):
    """A function that returns the log as a crash of its process would leave it, or a change."""
    opened = []

    def crash(change=lambda path: None):
        copy = tmp_path / f"crashed{len(opened)}"
        shutil.copytree(folder, copy)
        change(copy)
        known = InmemStore()
        known.set(SEGMENT_LOG_KEY, stable.get(SEGMENT_LOG_KEY))
        opened.append(SegmentLog(copy, known))
        return opened[-1]

    yield crash
    for each in opened:
        each.close()


def files(folder):
    return sorted(path.name for path in folder.iterdir() if path.suffix == ".log")


def spoil(folder, content, *, count=1):
    """Change a byte of some content in a file of a log."""
    for path in folder.iterdir():
        data = path.read_bytes()
        if content in data:
            assert data.count(content) == count
            path.write_bytes(data.replace(content, bytes([content[0] ^ 1]) + content[1:]))
            return
    raise AssertionError(f"{content!r} is in no file")


# ---- segments ----


def test_a_long_log_has_many_files_and_deletion_removes_them(log, folder, small_segments):
    for first in range(1, 400, 10):
        store = entries(first, first + 9, size=50)
        log.store_logs(store)
    assert len(files(folder)) > 10
    assert stored(log) == [(index, 1) for index in range(1, 401)]

    log.delete_range(1, 385)

    assert len(files(folder)) <= 2
    assert stored(log) == [(index, 1) for index in range(386, 401)]


def test_replaced_entries_stay_hidden_whatever_files_a_crash_leaves(
    log, folder, tmp_path, crashed, small_segments
):
    for first in range(1, 100, 10):
        log.store_logs(entries(first, first + 9, size=50))
    shutil.copytree(folder, tmp_path / "before")

    log.replace_suffix(35, entries(35, 40, term=2))
    log.store_logs(entries(41, 45, term=2))

    def bring_back(copy):  # the removal of a file need not be durable
        for path in (tmp_path / "before").iterdir():
            if not (copy / path.name).exists():
                shutil.copy(path, copy)

    expected = [(index, 1 if index < 35 else 2) for index in range(1, 46)]
    assert stored(log) == expected
    found = crashed(bring_back)
    assert stored(found) == expected
    assert len(files(tmp_path / "crashed0")) == len(files(folder))


def test_a_snapshot_may_take_the_place_of_the_whole_log(log, crashed):
    log.store_logs(entries(1, 9))
    log.delete_range(1, 9)
    assert crashed().last_index() == 0

    log.store_logs(entries(500, 502))

    assert stored(log) == stored(crashed()) == [(500, 1), (501, 1), (502, 1)]


def test_entries_in_the_midst_are_replaced_and_the_rest_stays(log):
    log.store_logs(entries(1, 9))

    log.store_logs(entries(4, 5, term=2))

    assert [term for _, term in stored(log)] == [1, 1, 1, 2, 2, 1, 1, 1, 1]


def test_a_write_that_would_leave_a_gap_is_rejected_and_changes_nothing(log):
    log.store_logs(entries(5, 9))

    for refused in (
        lambda: log.store_logs(entries(11, 12)),
        lambda: log.store_logs(entries(1, 2)),
        lambda: log.store_logs([*entries(10, 10), *entries(12, 12)]),
        lambda: log.replace_suffix(11, entries(11, 11)),
        lambda: log.delete_range(6, 7),
    ):
        with pytest.raises(ValueError, match=r"missing|gap|do not follow|not consecutive"):
            refused()

    log.store_logs(entries(10, 10))
    assert stored(log) == [(index, 1) for index in range(5, 11)]


def test_entries_that_were_deleted_meanwhile_are_not_found(log, small_segments, monkeypatch):
    for first in range(1, 100, 10):
        log.store_logs(entries(first, first + 9, size=50))
    read = segments.Segment.read

    def read_late(segment, *part):
        monkeypatch.undo()
        log.delete_range(1, 90)
        return read(segment, *part)

    monkeypatch.setattr(segments.Segment, "read", read_late)

    with pytest.raises(LogNotFoundError):
        log.get_range(1, 5, 1000)


def test_a_read_is_retried_if_its_segment_is_replaced(log, monkeypatch):
    log.store_logs(entries(1, 5))
    replacing = entries(1, 5, term=2)
    read = segments.Segment.read

    def read_late(segment, *part):
        monkeypatch.undo()
        log.replace_suffix(1, replacing)
        return read(segment, *part)

    monkeypatch.setattr(segments.Segment, "read", read_late)

    assert log.get_range(1, 5, 1000) == replacing


def test_room_is_made_before_it_is_needed(log, folder):
    log.store_logs(entries(1, 1))
    for first in range(2, 3_000, 50):
        log.store_logs(entries(first, first + 49, size=400))
        log.maintain()

    stats = log.stats()
    assert stats["free_bytes"] > 300_000
    assert 1_200_000 < stats["live_bytes"] < 1_800_000
    assert stats["room_bytes"] > 0


# ---- crashes and damage ----


def test_a_write_that_a_crash_has_torn_is_gone_and_no_other(log, crashed):
    log.store_logs(entries(1, 3))
    log.store_logs(entries(4, 6))

    found = crashed(lambda copy: spoil(copy, b"6/1 6/1 6/"))

    assert stored(found) == [(1, 1), (2, 1), (3, 1)]
    found.store_logs(entries(4, 4, term=2))
    assert stored(found)[-1] == (4, 2)


@pytest.mark.parametrize("has_more", [False, True])
def test_damage_to_a_write_that_was_confirmed_shows(log, crashed, has_more):
    log.store_logs(entries(1, 3))
    log.store_logs(entries(4, 6))
    log.maintain()
    if has_more:
        log.store_logs(entries(7, 8))

    found = crashed(lambda copy: spoil(copy, b"5/1 5/1 5/"))

    assert [each.is_intact() for each in found.get_range(1, 6, 1000)] == [
        *(True, True, True, True),
        *(False, True),
    ]


def test_a_damaged_header_spoils_its_entries_alone(log, crashed):
    for index in range(1, 6):
        log.store_log(Log(index, 1, data=b"entry").sealed())
    header = b"".join(number.to_bytes(8, "big") for number in (3, 1, 1))

    found = crashed(lambda copy: spoil(copy, header))

    logs = found.get_range(1, 5, 1000)
    assert [each.index for each in logs] == [1, 2, 3, 4, 5]
    assert [each.is_intact() for each in logs] == [True, True, False, True, True]


def test_an_older_file_that_is_missing_leaves_damaged_entries(log, crashed, folder, small_segments):
    for first in range(1, 100, 10):
        log.store_logs(entries(first, first + 9, size=50))
    names = files(folder)

    found = crashed(lambda copy: (copy / names[1]).unlink())

    are_intact = [log.is_intact() for log in found.get_range(1, 100, 1 << 20)]
    assert len(are_intact) == 100
    assert 0 < are_intact.count(False) < 40
    assert are_intact[0]
    assert are_intact[-1]


@pytest.fixture
def unreadable(monkeypatch):
    """The contents of places that the disk cannot read."""
    contents = []
    read = segments.Segment.read

    def read_bad_disk(segment, *part):
        data = read(segment, *part)
        if any(content in data for content in contents):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return data

    monkeypatch.setattr(segments.Segment, "read", read_bad_disk)
    return contents


def store_with_gaps(log, last):
    """Store entries that have some text in their middle only, so that one block holds it."""
    for index in range(1, last + 1):
        data = b"entry %d" % index
        log.store_log(Log(index, 1, data=data.center(10_000, b".")).sealed())


def test_entries_that_the_disk_cannot_read_are_damaged(log, crashed, unreadable, monkeypatch):
    monkeypatch.setattr(segment_log, "_SEGMENT_BYTES", 25_000)
    store_with_gaps(log, 9)
    unreadable += [b"entry 2", b"entry 8"]  # in the oldest of three files, and in the newest

    found = crashed()

    assert [index for index in range(1, 10) if not found.get_log(index).is_intact()] == [2, 8]
    logs = found.get_range(1, 9, 1 << 20)
    assert [each.index for each in logs if not each.is_intact()] == [2, 8]


def test_a_log_whose_end_cannot_be_read_does_not_open(log, crashed, unreadable):
    """What was acknowledged there must not be missing silently."""
    store_with_gaps(log, 3)
    unreadable.append(b"entry 3")

    with pytest.raises(StoreError, match=r"cannot read the end of.*Rebuild"):
        crashed()


def test_without_its_newest_file_the_log_does_not_open(log, crashed, folder):
    log.store_logs(entries(1, 3))
    log.replace_suffix(2, entries(2, 4, term=2))

    with pytest.raises(StoreError, match=r"missing its newest segment.*Rebuild"):
        crashed(lambda copy: (copy / files(copy)[-1]).unlink())


def test_an_older_copy_of_the_folder_does_not_open(log, folder, stable, tmp_path):
    log.store_logs(entries(1, 3))
    shutil.copytree(folder, tmp_path / "yesterday")
    log.reopen()
    log.store_logs(entries(4, 5))

    with pytest.raises(StoreError, match="missing its newest segment"):
        SegmentLog(tmp_path / "yesterday", stable)


def test_a_file_in_which_nothing_can_be_read_keeps_the_log_from_opening(log, crashed):
    log.store_logs(entries(1, 3))

    with pytest.raises(StoreError, match=r"nothing in it can be read.*Rebuild"):
        crashed(lambda copy: (copy / files(copy)[-1]).write_bytes(bytes(9_000)))


def test_a_log_that_was_removed_while_it_is_open_takes_no_more(log, folder):
    log.store_logs(entries(1, 1))
    shutil.rmtree(folder)

    with pytest.raises(StoreError, match="removed while the log is open"):
        log.maintain()
    with pytest.raises(StoreError, match="rejects writes until reopen"):
        log.store_logs(entries(2, 2))
    with pytest.raises(StoreError, match="missing its newest segment"):
        log.reopen()


# ---- failures of the disk ----


def failing_with(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


@pytest.mark.parametrize(
    ("number", "kind"), [(errno.EIO, StoreError), (errno.ENOSPC, DiskFullError)]
)
def test_after_a_failed_write_all_are_refused_until_it_is_opened_anew(
    log, monkeypatch, number, kind
):
    log.store_logs(entries(1, 3))
    with monkeypatch.context() as failing:
        failing.setattr(system, "_DSYNC", 2)  # also where Python lacks the name
        failing.setattr(os, "pwritev", failing_with(number))
        with pytest.raises(kind, match=os.strerror(number)):
            log.store_logs(entries(4, 4))
    with pytest.raises(StoreError, match=f"until reopen.*{os.strerror(number)}"):
        log.store_logs(entries(4, 4))
    assert stored(log) == [(1, 1), (2, 1), (3, 1)]

    with monkeypatch.context() as failing:
        failing.setattr(os, "rename", failing_with(number))
        with pytest.raises(kind):
            log.reopen()
    log.reopen()

    log.store_logs(entries(4, 5))
    assert len(stored(log)) == 5


def test_a_log_opens_on_a_full_disk(log, folder, stable, monkeypatch):
    log.store_logs(entries(1, 9, size=10_000))
    log.close()
    write = os.pwrite

    def write_over(descriptor, data, offset):
        if offset + len(data) > os.fstat(descriptor).st_size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(descriptor, data, offset)

    monkeypatch.setattr(os, "pwrite", write_over)

    with SegmentLog(folder, stable) as found:
        found.store_logs(entries(10, 10))
        assert len(stored(found)) == 10


def test_a_log_opens_where_files_cannot_be_linked(log, crashed, monkeypatch):
    log.store_logs(entries(1, 3))
    log.store_logs(entries(4, 6))

    def refuse(*_):
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)

    assert stored(crashed()) == [(index, 1) for index in range(1, 7)]


def test_a_new_segment_that_failed_leaves_the_old_entries(log, folder, monkeypatch):
    log.store_logs(entries(1, 5))
    with monkeypatch.context() as failing:
        failing.setattr(os, "rename", failing_with(errno.EIO))
        with pytest.raises(StoreError):
            log.replace_suffix(3, entries(3, 3, term=2))
    assert [path.name for path in folder.iterdir()] == files(folder)

    log.reopen()

    assert stored(log) == [(index, 1) for index in range(1, 6)]


def test_a_write_without_a_call_that_syncs(log, monkeypatch, crashed):
    monkeypatch.setattr("raft.util.system._DSYNC", 0)  # as on macOS

    log.store_logs(entries(1, 3))
    log.store_logs(entries(4, 4))

    assert len(stored(crashed())) == 4


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.ENOSYS])
def test_a_write_is_synced_where_the_call_that_syncs_is_refused(log, monkeypatch, crashed, number):
    log.store_logs(entries(1, 3))
    synced = []
    monkeypatch.setattr(system, "_DSYNC", 2)
    monkeypatch.setattr(system, "sync_data", synced.append)
    monkeypatch.setattr(os, "pwritev", failing_with(number))  # as in gVisor

    log.store_logs(entries(4, 4))
    log.store_logs(entries(5, 5))

    assert len(synced) == 2
    assert len(stored(crashed())) == 5


def test_a_reading_waits_until_there_is_a_free_descriptor(log, monkeypatch):
    log.store_logs(entries(1, 5))
    read = segments.Segment.read

    def read_later(*_):
        monkeypatch.setattr(segments.Segment, "read", read)
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(segments.Segment, "read", read_later)

    assert stored(log) == [(index, 1) for index in range(1, 6)]


# ---- whose it is ----


def test_the_log_of_another_stable_store_is_refused(log, folder):
    log.store_logs(entries(1, 3))

    with pytest.raises(StoreError, match="does not belong to"):
        SegmentLog(folder, InmemStore())


def test_a_newer_version_is_refused(log, folder, stable):
    stable.set(SEGMENT_LOG_KEY, b"2 00 1")

    with pytest.raises(StoreVersionError, match="upgrade"):
        SegmentLog(folder, stable)


@pytest.mark.slow
def test_the_log_of_an_sqlite_store_moves_and_is_missed_there(tmp_path, folder):
    logs = [*entries(3, 400, size=30_000), Log(401, 2, LogType.NOOP).sealed()]
    with SQLiteStore(tmp_path / "raft.db") as stable:
        stable.store_logs(logs)
        stable.set(b"key", b"value")

        with SegmentLog(folder, stable) as log:
            assert log.get_range(3, 401, 1 << 30) == logs
            log.store_logs(entries(402, 402, term=2))
    with SQLiteStore(tmp_path / "raft.db") as stable:
        assert stable.get(b"key") == b"value"
        for ask in (stable.first_index, stable.last_index):
            with pytest.raises(LogMovedError, match="pass that SegmentLog to the node"):
                ask()
        with SegmentLog(folder, stable) as log:
            assert (log.first_index(), log.last_index()) == (3, 402)


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_move_that_failed_begins_anew(tmp_path, folder, monkeypatch, is_removed):
    """The node may have gone on over the old store meanwhile."""
    monkeypatch.setattr(segment_log, "_MIGRATION_BATCH_BYTES", 2_500)
    with SQLiteStore(tmp_path / "raft.db") as stable:
        stable.store_logs(entries(1, 9, size=1_000))
        with monkeypatch.context() as failing:
            failing.setattr(system, "_DSYNC", 2)  # also where Python lacks the name
            failing.setattr(os, "pwritev", failing_with(errno.EIO))
            with pytest.raises(StoreError):
                SegmentLog(folder, stable)
        assert files(folder)
        assert open_log_store(tmp_path, stable, read_only=True) is stable
        if is_removed:
            shutil.rmtree(folder)
        stable.replace_suffix(2, entries(2, 7, term=2, size=1_000))

        with SegmentLog(folder, stable) as log:
            assert stored(log) == [(1, 1), *((index, 2) for index in range(2, 8))]


def test_a_log_that_moves_keeps_its_commit_index(tmp_path, folder, monkeypatch):
    monkeypatch.setattr(segment_log, "_MIGRATION_BATCH_BYTES", 2_500)
    with SQLiteStore(tmp_path / "raft.db") as stable:
        stable.stage_commit_index(7)
        stable.store_logs(entries(1, 9, size=1_000))

        with SegmentLog(folder, stable) as log:
            assert log.get_commit_index() == 7


def test_a_log_opened_to_be_read_changes_nothing(log, folder, stable):
    log.store_logs(entries(1, 3))
    log.close()
    before = {path.name: path.read_bytes() for path in folder.iterdir()}

    with SegmentLog(folder, stable, read_only=True) as found:
        assert stored(found) == [(1, 1), (2, 1), (3, 1)]
        for change in (
            lambda: found.store_logs(entries(4, 4)),
            lambda: found.delete_range(1, 1),
            lambda: found.replace_suffix(2, []),
        ):
            with pytest.raises(StoreReadOnlyError):
                change()
        found.maintain()

    assert {path.name: path.read_bytes() for path in folder.iterdir()} == before


def test_a_closed_log_refuses_everything(log):
    log.store_logs(entries(1, 3))
    log.close()
    log.close()

    for use in (
        log.first_index,
        log.maintain,
        log.reopen,
        log.stats,
        lambda: log.get_log(1),
        lambda: log.store_logs(entries(4, 4)),
    ):
        with pytest.raises(StoreClosedError):
            use()


def test_a_log_that_does_not_open_leaves_no_file_open(tmp_path, folder, monkeypatch):
    with SQLiteStore(tmp_path / "raft.db") as stable:
        stable.store_logs(entries(1, 9))
        SegmentLog(folder, InmemStore()).close()  # whatever is opened once is open now
        before = sorted(os.listdir("/dev/fd"))

        with monkeypatch.context() as failing:
            failing.setattr(SQLiteStore, "delete_range", failing_with(errno.EIO))
            with pytest.raises(OSError, match=os.strerror(errno.EIO)):
                SegmentLog(folder, stable)

        assert sorted(os.listdir("/dev/fd")) == before


@pytest.mark.parametrize("data", [b"x" * 600_000, bytes(3_000_000)], ids=["room", "entry"])
def test_a_log_opens_where_zeros_are_stored_as_holes(log, crashed, data):
    """ZFS does that, and so do `rsync -S` and `tar -S`."""
    for index, content in enumerate([b"first", data], 1):
        log.store_logs([Log(index, 1, data=content).sealed()])
        log.maintain()

    def dig(copy):
        for path in copy.glob("*.log"):
            content = path.read_bytes()
            with path.open("wb") as file:
                for start in range(0, len(content), 4096):
                    if any(content[start : start + 4096]):
                        file.seek(start)
                        file.write(content[start : start + 4096])
                file.truncate(len(content))

    assert crashed(dig).get_log(2).data == data


def test_a_folder_that_holds_up_the_start_is_refused(log, crashed, stable, folder, tmp_path):
    """A file with a hole takes no room on the disk, and could ask for any amount of memory."""
    log.store_logs(entries(1, 3))

    def dig(copy):
        (newest,) = copy.glob("*.log")
        os.truncate(newest, 0)
        os.truncate(newest, 1 << 40)

    with pytest.raises(StoreError, match="is mostly holes"):
        crashed(dig)

    version, _, sequence = stable.get(SEGMENT_LOG_KEY).split()
    known = InmemStore()
    known.set(SEGMENT_LOG_KEY, b" ".join((version, b"00" * 16, sequence)))
    shutil.copytree(folder, tmp_path / "copy")
    with pytest.raises(StoreError, match="key that identifies its frames is invalid"):
        SegmentLog(tmp_path / "copy", known)
