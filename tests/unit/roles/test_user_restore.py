"""Test that a user restore either replaces the whole state, or leaves nothing that could later."""

import io
from dataclasses import replace

import pytest

from raft.consensus.inbox_messages import UserRestore
from raft.consensus.restore import user_restore
from raft.consensus.state import load_unfinished_restore
from raft.consensus.validation import MAX_INDEX
from raft.errors import (
    LeadershipLostError,
    RestoreInProgressError,
    StorageFailedError,
)
from raft.futures import IndexFuture
from raft.testing.script import servers
from raft.types import NO_ENTRY, ChangeKind, SnapshotMeta
from tests.unit.engine.restores import BY_HAND, marks
from tests.unit.roles.fixtures import THREE, LeaderHarness, failing

ALONE = servers("n1")


class Restoring(LeaderHarness):
    """A leader at which uploads wait for `finish`."""

    def __init__(self, configuration=THREE):
        super().__init__(configuration, storing=["n2"])
        self.core.threads.spawn("snapshots", self.core.snapshotter.run)
        self._uploaded = self.runtime.event()

    def begin(self, data=BY_HAND, **fields):
        uploaded = self._uploaded

        class Upload(io.BytesIO):
            def read(self, size=-1):
                uploaded.wait()
                return super().read(size)

        meta = replace(SnapshotMeta("", 1, 1, THREE, 1, len(data)), **fields)
        return self.ask(UserRestore(meta, Upload(data), IndexFuture(self.node.host)))

    def finish(self, future=None):
        self._uploaded.set()
        self.runtime.advance(0.02)
        return future and future.error(0)

    def is_marked(self):
        return load_unfinished_restore(self.node.store) != NO_ENTRY

    def is_untouched(self):
        has_state = self.node.fsm.commands()[:1] == [b"2/1"] and self.node.store.first_index() == 1
        return has_state and not any(marks(self.node))


def test_a_restore_replaces_the_log_beyond_the_backups_index_and_commands_resume():
    led = Restoring(ALONE)
    assert led.finish(led.begin(index=2**40)) is None
    assert led.state.published().last_snapshot.index == 2**40 + 1
    assert (led.node.store.first_index(), led.is_marked()) == (2**40 + 2, False)
    assert led.node.apply(b"x").error(0) is None


def test_the_entries_that_must_follow_a_restore_are_appended_behind_it():
    led, ends = Restoring(ALONE), []
    led.leader.hooks.upgrades.plan_restore = lambda _: (
        str,
        lambda: ends.append(led.core.raft_log.last_index()),
    )
    led.finish(future := led.begin())
    assert ends == [future.index()]


@pytest.mark.parametrize(
    "fields",
    [{"version": 99}, {"index": -1}, {"index": MAX_INDEX}, {"size": 10**6}, {"data": b"junk"}],
)
def test_an_invalid_backup_changes_nothing_and_commands_resume(fields):
    led = Restoring()
    assert led.finish(led.begin(**fields)) is not None
    assert (led.is_untouched(), led.is_marked()) == (True, False)
    assert led.node.apply(b"x").error(0) is None


@pytest.mark.parametrize("pending", ["upload", "restore", "change", "switch"])
def test_no_restore_begins_while_another_operation_is_pending(pending):
    led = Restoring()
    led.storing.clear()
    if pending == "change":
        led.change(ChangeKind.ADD_NONVOTER, "n4", "n4:1")
    elif pending == "switch":
        led.leader.hooks.deployments.is_holding = lambda: True
    else:
        led.begin()
    if pending == "restore":
        led.finish()
    assert isinstance(led.begin().error(0), RestoreInProgressError)


@pytest.mark.parametrize("event", ["members", "release", "entries", "transfer", "thread"])
def test_a_backup_is_discarded_if_it_cannot_follow_what_happened_during_its_upload(
    event, monkeypatch
):
    monkeypatch.setattr(user_restore, "_RESERVED_INDEXES", 1 if event == "entries" else 99)
    led = Restoring()
    future = led.begin()
    {
        "members": lambda: led.change(ChangeKind.ADD_NONVOTER, "n4", "n4:1"),
        "release": lambda: setattr(
            led.leader.hooks.deployments, "label_for_restore", lambda: "new"
        ),
        "entries": lambda: led.node.apply(b"x"),
        "transfer": led.transfer,
        "thread": lambda: setattr(led.runtime, "no_thread_for", "restore"),
    }[event]()
    assert event in str(led.finish(future))
    assert led.is_untouched()


def test_a_leader_that_cannot_remove_a_bad_backup_steps_down():
    led = Restoring()
    led.node.snapshots.remove = failing
    assert isinstance(led.finish(led.begin(b"junk")), StorageFailedError)
    assert not led.is_leading()


@pytest.mark.parametrize(("write", "restores"), [("set", 0), ("delete", 1)])
def test_a_disk_failure_ends_the_leadership_and_keeps_the_backup_only_if_it_is_in_use(
    write, restores
):
    led = Restoring()
    led.node.store.before_write = lambda name: name.startswith(write) and failing(name)
    assert isinstance(led.finish(led.begin()), StorageFailedError)
    assert (led.is_leading(), led.node.fsm.restores, led.is_marked()) == (False, restores, restores)
    assert sum(marks(led.node)) == restores


def test_a_state_that_cannot_be_put_back_stays_marked_for_the_next_start():
    led = Restoring()
    led.node.fsm.restore = failing
    assert led.finish(led.begin()) is not None
    assert led.is_marked()


@pytest.mark.parametrize("stage", ["upload", "trial"])
def test_a_deposed_leader_returns_to_its_own_state(stage):
    led = Restoring()
    loaded, restore = led.runtime.event(), led.node.fsm.restore
    led.node.fsm.restore = lambda reader: (restore(reader), loaded.wait())
    future = led.begin()
    if stage == "trial":
        led.finish()
    led.term += 1
    led.runtime.advance(0.03)
    loaded.set()
    assert isinstance(led.finish(future), LeadershipLostError)
    assert led.is_untouched()


@pytest.mark.parametrize(("timeouts", "is_leading"), [(25, True), (35, False)])
def test_followers_that_may_be_loading_count_for_the_lease_for_thirty_timeouts(
    timeouts, is_leading
):
    leader = Restoring()
    leader.runtime.advance(0.05)
    leader.begin()
    leader.storing.clear()
    leader.finish()
    leader.beating.clear()

    for _ in range(10 * timeouts):
        leader.runtime.advance(leader.core.config.election_timeout / 10)

    assert leader.is_leading() == is_leading
