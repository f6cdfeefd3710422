"""Test the log writer: write order, completion reports, and failing or stalled disks."""

import pytest

from raft.consensus.storage.writer import PROBE_KEY, DiskWriter
from raft.engine.fsm.timings import Timings
from raft.errors import RaftInternalError, StorageFailedError
from raft.logs import get_logger
from raft.stores import InmemStore

STALL = 10.0


class Careful(InmemStore):
    """A store with housekeeping, that can be opened anew; notes both."""

    def __init__(self, notes):
        super().__init__()
        self.notes = notes
        self.trouble = None

    def maintain(self):
        self.notes.append("maintain")
        if self.trouble:
            raise self.trouble

    def reopen(self):
        self.notes.append("reopen")
        if self.trouble:
            raise self.trouble

    def set(self, key, value):
        self.notes.append(f"set {key.decode()}")
        super().set(key, value)


@pytest.fixture
def notes():
    return []


@pytest.fixture
def store(notes):
    return Careful(notes)


@pytest.fixture
def disk(runtime):
    disk = DiskWriter(runtime, [], STALL, get_logger(__name__))
    runtime.spawn("disk", disk.run)
    return disk


@pytest.fixture
def careful_disk(runtime, store):
    disk = DiskWriter(runtime, [store, store], STALL, get_logger(__name__))
    runtime.spawn("disk", disk.run)
    return disk


def noting(notes, text):
    return lambda *_: notes.append(text)


def failing(*_):
    raise OSError("no space")


def ignoring(_):
    """Wait for a write, and do nothing about it."""


def test_writes_are_done_in_order_and_each_is_reported(runtime, disk, notes):
    disk.submit("a", noting(notes, "a"), noting(notes, "a done"))
    disk.submit("b", noting(notes, "b"), noting(notes, "b done"))
    assert notes == []

    runtime.run()

    assert notes == ["a", "a done", "b", "b done"]


def test_a_write_is_done_when_it_is_reported(runtime, disk):
    seen = []

    write = disk.submit("a", lambda: seen.append((write.begun, write.done)), seen.append)
    assert (write.begun, write.done) == (False, False)
    runtime.run()

    assert seen == [(True, False), write]
    assert (write.done, write.error) == (True, None)


def test_behind_a_write_that_failed_nothing_is_written_until_a_probe_succeeds(runtime, disk, notes):
    """Because sent entries are immutable, no entry may be stored after one whose write failed."""
    failed = disk.submit("a", failing, ignoring)
    refused = disk.submit("b", noting(notes, "b"), ignoring)
    runtime.run()
    assert isinstance(failed.error, OSError)
    assert isinstance(refused.error, StorageFailedError)
    assert notes == []

    disk.probe(InmemStore(), lambda _: None)
    fine = disk.submit("c", noting(notes, "c"))
    runtime.run()

    assert (fine.error, notes) == (None, ["c"])


def test_writes_that_nobody_waits_for_are_repeated_before_the_disk_is_fit(runtime, disk, notes):
    """As notes on other servers: who has them written goes on at once, and never asks."""
    is_broken = True

    def write():
        notes.append("a")
        if is_broken:
            failing()

    disk.submit("a", write)
    disk.submit("b", noting(notes, "b"))
    disk.submit("c", noting(notes, "c"), ignoring)
    disk.probe(InmemStore(), ignoring)
    runtime.run()
    assert (notes, disk.is_healthy()) == (["a", "a"], False)

    is_broken = False
    disk.probe(InmemStore(), ignoring)
    disk.submit("d", noting(notes, "d"))
    runtime.run()

    assert notes == ["a", "a", "a", "b", "d"]
    assert disk.is_healthy()


def test_a_disk_that_failed_is_unfit_until_a_probe_is_durable(runtime, disk):
    """Covers disk failure handling."""
    disk.submit("a", failing, ignoring)
    runtime.run()
    assert not disk.is_healthy()

    disk.submit("b", lambda: None)
    runtime.run()
    assert not disk.is_healthy(), "a success proves nothing about what was lost before"

    disk.probe(InmemStore(), lambda _: None)
    runtime.run()
    assert disk.is_healthy()


def test_a_probe_opens_the_stores_anew_before_it_writes(runtime, careful_disk, store, notes):
    """Covers disk failure handling."""
    careful_disk.submit("a", failing, ignoring)
    runtime.run()
    notes.clear()

    careful_disk.probe(store, noting(notes, "done"))
    runtime.advance(1.0)

    assert notes == ["reopen", f"set {PROBE_KEY.decode()}", "done", "maintain"]


def test_a_probe_that_fails_leaves_the_disk_unfit(runtime, careful_disk, store):
    careful_disk.submit("a", failing, ignoring)
    store.trouble = OSError("still broken")

    probe = careful_disk.probe(store, lambda _: None)
    runtime.run()

    assert probe.error is store.trouble
    assert not careful_disk.is_healthy()


def test_a_write_under_way_for_too_long_is_a_stall(runtime, disk):
    """Covers disk failure handling: it leaves the disk unfit although it ended."""
    door = runtime.event()
    write = disk.submit("a", door.wait)

    runtime.advance(STALL)
    assert (disk.is_stalled(), disk.is_healthy()) == (False, True)
    runtime.advance(0.001)
    assert (disk.is_stalled(), disk.is_healthy()) == (True, False)
    door.set()
    runtime.run()

    assert (write.done, write.error) == (True, None)
    assert (disk.is_stalled(), disk.is_healthy()) == (False, False)


def test_the_time_of_a_restore_does_not_count_toward_a_stall(runtime, disk):
    timings, door = Timings(runtime), runtime.event()
    disk._excused_until = lambda: timings.ran_until("restore", 3 * STALL)
    disk.submit("a", door.wait)

    with timings.timing("restore"):
        runtime.advance(2 * STALL)
        assert disk.is_healthy()
    runtime.advance(STALL / 2)
    assert disk.is_healthy()
    runtime.advance(STALL)

    assert disk.is_stalled()
    door.set()


def test_a_restore_that_never_ends_does_not_hide_a_stall(runtime, disk):
    timings, door = Timings(runtime), runtime.event()
    disk._excused_until = lambda: timings.ran_until("restore", 3 * STALL)
    disk.submit("a", door.wait)

    with timings.timing("restore"):
        runtime.advance(4.1 * STALL)
        assert disk.is_stalled()
    door.set()


def test_waiting_for_a_write_is_no_stall(runtime, disk):
    runtime.advance(STALL * 2)

    assert not disk.is_stalled()


# ---- background work and upkeep ----


def steps(notes, name, count):
    left = [count]

    def step():
        notes.append(name)
        left[0] -= 1
        return left[0] > 0

    return step


def test_writes_come_between_the_steps_of_background_work(runtime, disk, notes):
    def step():
        notes.append("step")
        if notes.count("step") == 2:
            disk.submit("write", noting(notes, "write"))
        return notes.count("step") < 4

    disk.submit_background(step)
    runtime.run()

    assert notes == ["step", "step", "write", "step", "step"]


def test_several_background_jobs_take_turns(runtime, disk, notes):
    disk.submit_background(steps(notes, "a", 2))
    disk.submit_background(steps(notes, "b", 2))

    runtime.run()

    assert notes == ["a", "b", "a", "b"]


def test_background_work_that_fails_makes_the_disk_unfit_and_is_dropped(runtime, disk, notes):
    disk.submit_background(failing)
    disk.submit_background(steps(notes, "next", 1))

    runtime.run()

    assert (disk.is_healthy(), notes) == (False, ["next"])


def test_background_work_that_overran_makes_the_disk_unfit(runtime, disk):
    """Covers disk failure handling: any slow operation makes the disk count as unhealthy."""
    door = runtime.event()
    disk.submit_background(lambda: door.wait() and False)
    runtime.advance(STALL + 1.0)
    assert disk.is_stalled()

    door.set()
    runtime.run()

    assert not disk.is_healthy()


def test_upkeep_follows_soon_after_writes_once_for_a_store_given_twice(
    runtime, careful_disk, notes
):
    careful_disk.submit("a", noting(notes, "a"), noting(notes, "a done"))
    runtime.advance(0.04)
    careful_disk.submit("b", noting(notes, "b"))
    runtime.run()
    assert notes == ["a", "a done", "b"]

    runtime.advance(1.0)

    assert notes == ["a", "a done", "b", "maintain"]


def test_constant_writes_do_not_keep_the_stores_from_their_upkeep(runtime, careful_disk, notes):
    def write_again(_):
        runtime.now += 0.01
        if len(notes) < 20:
            careful_disk.submit("more", noting(notes, "more"), write_again)

    careful_disk.submit("first", noting(notes, "first"), write_again)
    runtime.run()

    assert notes.count("maintain") >= 2


def test_constant_writes_do_not_keep_background_work_from_being_done(runtime, disk, notes):
    """A leader commits without its own disk, so new entries come during each slow write."""

    def write_slowly():
        runtime.now += 0.1
        notes.append("write")
        if notes.count("write") < 20:
            disk.submit("entries", write_slowly)

    disk.submit("entries", write_slowly)
    disk.submit_background(steps(notes, "step", 5))
    runtime.run()

    assert notes.index("step") < 8
    assert notes.count("step") == 5
    assert notes[-1] == "write"


def test_upkeep_that_fails_is_reported_and_no_more(runtime, careful_disk, store, caplog):
    store.trouble = OSError("checkpoint")

    write = careful_disk.submit("a", lambda: None)
    runtime.advance(1.0)

    assert (write.error, careful_disk.is_healthy()) == (None, True)
    assert "store maintenance failed" in caplog.text


def test_upkeep_does_not_follow_a_write_that_failed(runtime, careful_disk, notes):
    careful_disk.submit("a", failing, ignoring)

    runtime.advance(1.0)

    assert notes == []


def test_a_write_that_failed_has_the_store_look_how_full_it_is(runtime):
    """A disk may get full between two looks; the space kept back is for what comes then."""

    class Full(InmemStore):
        def is_full(self):
            return True

    disk = DiskWriter(runtime, [Full()], STALL, get_logger(__name__))
    runtime.spawn("disk", disk.run)

    disk.submit("a", failing, ignoring)
    runtime.run()

    assert disk.is_full


def test_stopping_does_the_writes_that_wait_and_drops_the_background(runtime, disk, notes):
    disk.submit("a", noting(notes, "a"))
    disk.submit_background(steps(notes, "step", 1))

    disk.stop()
    runtime.run()

    assert notes == ["a"]


# ---- inline writes ----


def test_an_inline_write_runs_on_the_calling_thread_if_the_disk_is_idle(runtime, disk, notes):
    writers = []
    disk.submit("a", noting(notes, "a"))
    runtime.run()

    def write():
        writers.append(runtime.current())
        notes.append("inline")

    caller = runtime.spawn("caller", lambda: disk.write_inline("b", write))
    runtime.run()

    assert (notes, writers) == (["a", "inline"], [caller.greenlet])


def test_an_inline_write_waits_for_one_step_of_background_work_at_most(runtime, disk, notes):
    doors = [runtime.event() for _ in range(3)]

    def step():
        doors[notes.count("step")].wait()
        notes.append("step")
        return notes.count("step") < 3

    disk.submit_background(step)
    runtime.run()
    runtime.spawn("caller", lambda: disk.write_inline("b", noting(notes, "inline")))
    runtime.run()
    for door in doors:
        door.set()
    runtime.run()

    assert notes == ["step", "inline", "step", "step"]


def test_maintenance_follows_inline_writes(runtime, careful_disk, notes):
    """The disk thread checks during an inline write, and again as soon as that has ended."""
    careful_disk.write_inline("a", noting(notes, "a"))
    door = runtime.event()
    runtime.spawn("caller", lambda: careful_disk.write_inline("b", door.wait))
    runtime.advance(1.0)
    assert notes == ["a"]

    door.set()
    runtime.run()

    assert notes == ["a", "maintain"]


def test_constant_inline_writes_do_not_starve_maintenance(runtime, careful_disk, notes):
    def write_slowly():
        runtime.event().wait(0.02)
        notes.append("write")

    def write_constantly():
        for _ in range(10):
            careful_disk.write_inline("entries", write_slowly)

    runtime.spawn("caller", write_constantly)
    runtime.advance(1.0)

    assert notes[:6] == ["write"] * 4 + ["maintain", "write"]
    assert notes.count("write") == 10


def test_an_inline_write_is_skipped_after_the_disk_has_stopped(runtime, disk, notes):
    disk.stop()

    write = disk.write_inline("a", noting(notes, "a"))

    assert (str(write.error), notes) == ("write skipped because the node is shut down", [])


def test_stopping_releases_threads_that_wait_to_write_inline(runtime, disk, notes):
    """Even while an earlier write hangs, and without reporting a success."""
    door = runtime.event()
    disk.submit("a", door.wait)
    runtime.run()
    runtime.spawn("caller", lambda: notes.append(disk.write_inline("b", lambda: None).error))
    runtime.run()

    disk.stop()
    runtime.run()

    assert [type(each) for each in notes] == [StorageFailedError]


def test_the_disk_thread_cannot_write_inline(runtime, disk):
    write = disk.submit("a", lambda: disk.write_inline("b", lambda: None) and None)

    runtime.run()

    assert isinstance(write.error, RaftInternalError)


def test_an_inline_write_does_not_overtake_queued_writes(disk, notes):
    disk.submit("a", noting(notes, "a"))

    disk.write_inline("b", noting(notes, "inline"))

    assert notes == ["a", "inline"]


def test_the_disk_thread_still_does_maintenance_if_it_wakes_during_an_inline_write(
    runtime, careful_disk, notes
):
    door = runtime.event()

    def write_twice():
        careful_disk.write_inline("a", lambda: None)  # wakes the disk thread
        careful_disk.write_inline("b", door.wait)  # and is faster

    runtime.spawn("caller", write_twice)
    runtime.run()
    door.set()
    runtime.advance(1.0)

    assert notes == ["maintain"]
