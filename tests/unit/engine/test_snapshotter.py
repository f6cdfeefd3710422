"""Test when and how a node takes snapshots."""

from contextlib import closing

import pytest

from raft.consensus.inbox_messages import SnapshotTaken
from raft.engine.fsm.snapshotter import Snapshotter
from raft.errors import (
    NothingNewToSnapshotError,
    ShutdownNotAppliedError,
    ShutdownOutcomeUnknownError,
    SnapshotError,
)
from raft.futures import SnapshotFuture
from raft.metrics import InmemSink
from raft.persistent import PersistentFSM
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedNode, configuration_entry, entries, servers

INTERVAL = 10.0
MIB = 1024 * 1024


class SnapshotterHarness:
    """A node with a snapshot thread; what it takes is handed to `taken`."""

    def __init__(self, count=3, fsm=None, log=None, applies=True, **config):
        config = {"snapshot_interval": INTERVAL, "snapshot_threshold": 100} | config
        log = entries(2, terms=(1,) * count) if log is None else log
        self.node = ScriptedNode(log=log, fsm=fsm or RecordingFSM(), config=config)
        self.taken = []
        self.start()
        if applies:
            self.node.core.apply_committed(self.node.core.raft_log.last_index())
        self.node.runtime.run()

    def start(self):
        core = self.node.core
        self.snapshotter = Snapshotter(
            core,
            self.node.host,
            core.fsm,
            core.raft_log,
            core.snapshots,
            self._take,
            core.snapshotter.kept_states,
        )
        core.fsm._on_growth = self.snapshotter.wake
        core.threads.spawn("snapshots", self.snapshotter.run)

    def _take(self, message):
        assert isinstance(message, SnapshotTaken)
        self.taken.append(message.meta)
        self.node.core.on_snapshot_taken(message.meta)

    def request(self):
        future = SnapshotFuture(self.node.host)
        self.snapshotter.request(future)
        self.node.runtime.run()
        return future

    def indexes(self):
        return [meta.index for meta in self.taken]


class Watched:
    """A view that notes what is done with it."""

    def __init__(self, fails=False):
        self.fails = fails
        self.released = 0

    def persist(self, sink):
        sink.write(b"half")
        if self.fails:
            raise ValueError("user code")

    def release(self):
        self.released += 1


class WatchedFSM(RecordingFSM):
    def __init__(self, view):
        super().__init__()
        self.view = view

    def snapshot(self):
        return self.view


def test_a_snapshot_is_taken_when_asked_for_and_can_be_opened_once():
    """Covers SNP-10 of tests/scenarios.md."""
    harness = SnapshotterHarness()

    future = harness.request()

    (listed,) = harness.node.snapshots.list()
    assert future.result(0) == listed.id
    assert (listed.index, listed.term, listed.configuration) == (4, 1, harness.node.configuration)
    assert harness.indexes() == [4]
    meta, reader = future.open()
    assert (meta.index, bool(reader.read())) == (4, True)
    with pytest.raises(SnapshotError):
        future.open()


def test_a_snapshot_waits_a_moment_for_the_commit_of_a_restore():
    """Somebody who has restored the wrong backup restores another one at once."""
    harness = SnapshotterHarness()
    machine = harness.node.core.fsm._machine
    machine._uncommitted_restore_index = 4
    future = harness.request()
    harness.node.runtime.advance(0.5)
    assert not future.done()

    machine._uncommitted_restore_index = 0
    harness.node.runtime.advance(0.1)
    assert future.result(0) == harness.taken[0].id

    machine._uncommitted_restore_index = 4
    late = harness.request()
    harness.node.runtime.advance(10.1)
    with pytest.raises(SnapshotError, match="not committed yet"):
        late.result(0)


def test_a_state_machine_may_return_its_state_in_bytes():
    class Bytes(RecordingFSM):
        def snapshot(self):
            return b"all of it"

    harness = SnapshotterHarness(fsm=Bytes())

    _, reader = harness.request().open()

    with closing(reader):
        assert reader.read() == b"all of it"


def test_a_snapshot_ends_at_the_last_applied_entry():
    harness = SnapshotterHarness(applies=False)
    harness.node.core.apply_committed(2)
    harness.node.runtime.run()

    harness.request()

    assert harness.indexes() == [2]


def test_a_snapshot_of_nothing_is_refused():
    """Covers SNP-10 of tests/scenarios.md."""
    harness = SnapshotterHarness(applies=False)

    assert isinstance(harness.request().error(0), NothingNewToSnapshotError)


def test_a_view_that_cannot_be_written_fails_that_snapshot_only():
    view = Watched(fails=True)
    harness = SnapshotterHarness(fsm=WatchedFSM(view))

    failed = harness.request()
    view.fails = False

    assert isinstance(failed.error(0), SnapshotError)
    assert view.released == 1
    assert (harness.node.snapshots.list(), harness.taken) == ([], [])
    assert harness.request().error(0) is None


def close_half_way(sink):
    with closing(sink):
        sink.write(b"half")
        raise ValueError("user code")


@pytest.mark.parametrize("persist", [close_half_way, lambda sink: sink.cancel()])
def test_an_aborted_snapshot_is_not_listed_and_compacts_nothing(persist):
    """Neither may the log be deleted for it, nor may a node start from it."""
    view = Watched()
    view.persist = persist
    harness = SnapshotterHarness(fsm=WatchedFSM(view), trailing_logs=0)

    failed = harness.request()

    assert isinstance(failed.error(0), SnapshotError)
    assert (harness.node.snapshots.list(), harness.taken, view.released) == ([], [], 1)


def test_an_fsm_may_close_the_sink_itself():
    view = Watched()
    view.persist = lambda sink: sink.write(b"all") and sink.close()

    meta, reader = SnapshotterHarness(fsm=WatchedFSM(view)).request().open()

    assert (meta.index, reader.read()) == (4, b"all")
    assert view.released == 1


def test_applying_goes_on_while_a_snapshot_is_written():
    class Slow(Watched):
        def persist(self, sink):
            door.wait()

    harness = SnapshotterHarness(fsm=WatchedFSM(Slow()))
    door = harness.node.runtime.event()
    future = harness.request()

    harness.node.core.raft_log.append(entries(5, terms=(1,)))
    harness.node.core.apply_committed(5)
    harness.node.runtime.run()

    assert (future.done(), harness.node.core.state.applied_index) == (False, 5)
    door.set()
    harness.node.runtime.run()
    assert harness.indexes() == [4]


@pytest.mark.parametrize(("count", "taken"), [(99, [100]), (98, [])])
def test_a_snapshot_is_taken_when_the_log_has_grown(count, taken):
    """Covers SNP-09 of tests/scenarios.md."""
    harness = SnapshotterHarness(count=count)

    harness.node.runtime.advance(INTERVAL)

    assert harness.indexes() == taken


def test_the_threshold_counts_from_the_last_snapshot():
    harness = SnapshotterHarness(count=99)
    harness.node.runtime.advance(INTERVAL * 3)
    assert harness.indexes() == [100]

    core = harness.node.core
    core.raft_log.append(entries(101, terms=(1,) * 100))
    core.disk.submit("entries", core.raft_log.store_tail)
    core.apply_committed(200)
    harness.node.runtime.advance(INTERVAL)

    assert harness.indexes() == [100, 200]


def test_the_log_is_looked_at_once_an_interval_up_to_twice_as_long():
    harness = SnapshotterHarness(count=99)
    harness.node.runtime.chance = 0.5
    harness.node.runtime.advance(INTERVAL - 0.1)
    assert harness.taken == []

    harness.node.runtime.advance(INTERVAL * 2)

    assert harness.indexes() == [100]


def apply_much(view, threshold=5):
    """Apply 20 entries of 8 MiB, one by one, long before the next look at the log is due."""
    large = [log._replace(data=bytes(8 * MIB), checksum=0) for log in entries(2, terms=(1,) * 20)]
    log = [log.sealed() for log in large]
    harness = SnapshotterHarness(
        log=log, fsm=WatchedFSM(view), applies=False, snapshot_threshold=threshold
    )
    for index in range(1, 22):
        harness.node.core.apply_committed(index)
        harness.node.runtime.run()
    return harness


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "threshold", "taken"),
    [
        (0, 5, [9, 17]),
        (72 * MIB, 5, [9, 19]),  # no more is written for snapshots than for the log
        (0, 100, [9, 17]),  # few entries are enough if they are large
    ],
)
def test_a_log_that_grows_fast_does_not_wait_for_the_next_look(state, threshold, taken):
    view = Watched()
    view.persist = lambda sink: sink.write(bytes(state))

    assert apply_much(view, threshold).indexes() == taken


@pytest.mark.slow
def test_a_snapshot_that_failed_is_tried_again_when_the_log_has_grown_as_much_again():
    view = Watched(fails=True)
    harness = apply_much(view)
    assert view.released == 2

    view.fails = False
    harness.node.runtime.advance(INTERVAL)

    assert harness.indexes() == [21]


@pytest.mark.slow
def test_entries_applied_at_startup_count_as_log_growth():
    """`Config.restore_committed_logs` applies it before there is a snapshot thread."""
    view = Watched(fails=True)
    harness = apply_much(view)
    view.fails = False

    harness.start()
    harness.node.runtime.run()

    assert harness.indexes() == [21]


def test_a_snapshot_after_a_membership_change_alone_is_taken():
    """Covers state machine position: no command follows the configuration."""
    bigger = servers("n1", "n2", "n3", "n4")
    harness = SnapshotterHarness(log=[configuration_entry(2, 1, bigger)])

    harness.request()

    assert (harness.taken[0].index, harness.taken[0].configuration) == (2, bigger)


def test_a_failure_on_its_own_is_tried_again_next_time(caplog):
    view = Watched(fails=True)
    sink = InmemSink()
    harness = SnapshotterHarness(count=99, fsm=WatchedFSM(view), metrics=sink)
    harness.node.runtime.advance(INTERVAL)
    assert "snapshot failed" in caplog.text
    assert sink.intervals()[0].counters["raft.snapshot.failed", ()].sum == 1

    view.fails = False
    harness.node.runtime.advance(INTERVAL)

    assert harness.indexes() == [100]


def test_a_view_that_cannot_be_released_fails_no_snapshot_that_stands(caplog):
    """Else its caller is told that there is none, and no entry is deleted for it, ever."""
    view = Watched()
    view.release = lambda: 1 / 0
    harness = SnapshotterHarness(fsm=WatchedFSM(view))

    future = harness.request()

    assert future.result(0) == harness.node.snapshots.list()[0].id
    assert harness.indexes() == [4]
    assert "failed to release FSM snapshot" in caplog.text


@pytest.mark.parametrize("view", [None, object()])
def test_a_snapshot_object_without_persist_is_reported(view):
    error = SnapshotterHarness(fsm=WatchedFSM(view)).request().error(0)

    assert isinstance(error, SnapshotError)
    assert "persist" in str(error)


def test_abandon_fails_pending_and_later_requests():
    harness = SnapshotterHarness()
    door = harness.node.runtime.event()
    harness.node.fsm.snapshot = lambda: door.wait()
    first, second = harness.request(), harness.request()

    harness.snapshotter.stop()
    harness.snapshotter.abandon()

    assert isinstance(first.error(0), ShutdownOutcomeUnknownError)
    assert isinstance(second.error(0), ShutdownNotAppliedError)
    door.set()
    harness.node.runtime.run()
    assert isinstance(harness.request().error(0), ShutdownNotAppliedError)


@pytest.mark.parametrize("where", ["snapshot", "persist"])
def test_user_code_cannot_end_the_thread_nor_the_caller(where):
    def leave(*_):
        raise SystemExit(1)

    view = Watched()
    harness = SnapshotterHarness(fsm=WatchedFSM(view))
    setattr(harness.node.fsm if where == "snapshot" else view, where, leave)

    future = harness.request()

    assert isinstance(future.error(0), SnapshotError)
    assert isinstance(future.error(0).__cause__, SystemExit)
    assert harness.node.crashes == []


class LargeFSM(RecordingFSM):
    def snapshot(self):
        return bytes(30 * MIB)


class LargeFSMOnDisk(LargeFSM, PersistentFSM):
    def load_position(self):
        return None

    def store_position(self, position):
        pass


class LargeFSMWithResults(LargeFSMOnDisk):
    def _stored_result_bytes(self):
        return 3 * MIB


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fsm", "size", "is_due"),
    [
        (LargeFSM, 100, True),
        (LargeFSMOnDisk, 100, False),
        (LargeFSMOnDisk, MIB // 2, True),
        (LargeFSMWithResults, 100, True),
    ],
)
def test_a_state_on_disk_is_rewritten_only_after_a_tenth_of_its_size_in_entries(fsm, size, is_due):
    log = [
        each._replace(data=bytes(size), checksum=0).sealed() for each in entries(2, terms=(1,) * 12)
    ]
    harness = SnapshotterHarness(
        fsm=fsm(), log=log, applies=False, snapshot_threshold=5, max_append_entries=1
    )
    harness.node.core.apply_committed(3)
    harness.node.runtime.run()
    harness.request()

    harness.node.core.apply_committed(13)
    harness.node.runtime.advance(2 * INTERVAL)

    assert harness.indexes() == ([3, 13] if is_due else [3])


def test_the_retained_log_may_be_as_large_as_the_snapshot(monkeypatch):
    monkeypatch.setattr("raft.consensus.storage.compaction._MIN_RETAINED_MIB", 1)
    log = [each._replace(data=bytes(MIB), checksum=0) for each in entries(2, terms=(1,) * 4)]
    harness = SnapshotterHarness(
        fsm=LargeFSM(), log=[each.sealed() for each in log], max_append_entries=1
    )

    harness.request()

    assert (harness.indexes(), harness.node.store.first_index()) == ([5], 1)
