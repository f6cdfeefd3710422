"""Test what a server checks when it starts or is recovered with another release."""

import pytest

from raft.engine.releases.kept_states import KeptStates
from raft.engine.releases.labels import RELEASE_KEY, OtherReleaseError, UnreadableStateError
from raft.errors import FSMFailedError, StoreError
from raft.interfaces import VersionedFSM
from raft.testing.script import configuration_entry, servers
from raft.types import Log
from tests.unit.sole_server import Machine, OnDisk, SoleServer, raiser


class Unsavable(Machine):
    snapshot = raiser(ValueError("broken"))


class Appending(Machine):
    def restore(self, reader):
        before = self._logs
        super().restore(reader)
        self._logs += before


class Converting(Machine):
    def restore(self, reader):
        super().restore(reader)
        self._logs = [log._replace(data=log.data.swapcase()) for log in self._logs]


@pytest.fixture
def server():
    """A server whose release "old" has applied one command, and has stopped cleanly."""
    server = SoleServer()
    server.run(b"a", release="old")
    return server


@pytest.mark.parametrize("release", ["old", "new", ""])
def test_after_a_clean_stop_any_release_goes_on_without_a_replay(server, release):
    applied = []
    assert server.run(b"b", fsm=Machine(applied.append), release=release) == ""
    assert (server.fsm.commands(), [log.data for log in applied]) == ([b"a", b"b"], [b"b"])


def test_another_release_applies_no_command_of_one_that_is_still_open():
    server, applied = SoleServer(), []
    server.run(b"a", release="old", seals=False)
    with pytest.raises(OtherReleaseError, match=r"Run old once more.*embedded.*`raft serve`"):
        server.start(Machine(applied.append), release="new")
    assert applied == []


@pytest.mark.parametrize("is_recovered", [False, True])
@pytest.mark.parametrize("release", ["new", ""])
def test_other_code_follows_a_crash_if_the_snapshot_has_every_command(release, is_recovered):
    server, applied = SoleServer(), []
    node = server.start(release="old")
    node.apply(b"a").result(1)
    node.snapshot().result(1)
    node.barrier().result(1)
    server.stop_without_sealing()

    if is_recovered:
        server.recover(Machine(applied.append), release=release)
    assert server.run(b"b", fsm=Machine(applied.append), release=release) == ""

    assert (server.fsm.commands(), [log.data for log in applied]) == ([b"a", b"b"], [b"b"])


def test_a_server_that_has_taken_a_release_over_still_refuses_its_commands():
    server = SoleServer()
    server.run(release="old", seals=False)
    server.start(release="new")
    server.core.features.release.label = "old"  # as if a host of that release had led first

    with pytest.raises(OtherReleaseError, match="belongs to release old"):
        server.core.features.next_batch([Log(99, 9, data=b"a")])
    server.stop_without_sealing()


@pytest.mark.parametrize(
    ("machine", "reason"), [(Unsavable, "snapshot.. raised"), (Appending, "larger")]
)
def test_a_release_that_fails_its_rehearsal_never_starts_and_the_old_one_can(
    server, machine, reason
):
    for _ in range(2):
        with pytest.raises(UnreadableStateError, match=reason):
            server.start(machine(), release="new")
    server.run(release="old")
    assert server.fsm.commands() == [b"a"]


def test_a_rehearsal_leaves_no_trace_in_the_state(server):
    server.run(fsm=Converting(), release="new")
    assert server.fsm.commands() == [b"A"]


@pytest.mark.parametrize(
    ("record", "release", "is_rehearsed"),
    [
        (b"old 0", "old", False),
        (b"new 0", "new", False),
        (b"new 0", "old", False),
        (b"1", "old", False),
        (b"1", "new", True),
    ],
)
def test_a_release_is_not_rehearsed_twice_or_on_its_own_snapshot(
    server, record, release, is_rehearsed
):
    server.store.set(RELEASE_KEY, record)
    server.run(release=release)
    assert (server.fsm.restores > 1) == is_rehearsed


def test_the_first_release_is_not_rehearsed():
    server = SoleServer()
    server.start().snapshot().result(1)
    server.stop()
    server.run(release="first")
    assert server.fsm.restores == 1


def test_a_release_that_lacks_a_version_of_the_snapshot_is_refused_with_that_reason():
    class Versioned(Machine, VersionedFSM):
        version = 2

        def use_version(self, version): ...

    server = SoleServer()
    node = server.start(Versioned(), release="old")
    node.apply(b"a").result(1)
    node.snapshot().result(1)
    server.stop_without_sealing()

    with pytest.raises(UnreadableStateError, match="version 2 of the state machine"):
        server.start(release="new")


def test_sealed_state_on_disk_is_restored_once_and_not_rehearsed():
    server, disk = SoleServer(), OnDisk()
    server.run(b"a", fsm=disk, release="old")
    server.run(fsm=disk, release="new")
    assert (disk.restores, disk.commands()) == (1, [b"a"])


def test_a_full_disk_prevents_only_the_first_start_with_a_release(server):
    def refuse_record(write):
        if RELEASE_KEY.decode() in write:
            raise StoreError("no space")

    first = SoleServer()
    first.store.before_write = server.store.before_write = refuse_record
    server.run(release="new")
    with pytest.raises(StoreError):
        first.start(release="new")


@pytest.mark.parametrize(
    ("voters", "disputed", "expected"),
    [
        (["n1"], 0, []),
        (["n1", "n2"], 0, ["own-{index}.raft"]),
        (["n1"], 3, ["disputed-3.raft"]),
        (["n1"], 99, []),
    ],
)
def test_a_server_keeps_its_state_if_a_switch_may_replace_it(
    tmp_path, monkeypatch, voters, disputed, expected
):
    server, kept = SoleServer(tmp_path), []
    server.start(release="old")
    server.core.fsm.checks.record.findings.disputed = disputed
    server.core.fsm.checks.record.save()
    server.stop()
    last = server.core.raft_log.last()
    server.store.store_logs([configuration_entry(last.index + 1, last.term, servers(*voters))])
    monkeypatch.setattr(KeptStates, "_keep", lambda _, name, __: kept.append(name))
    server.run(release="new", seals=False)
    assert kept == [each.format(index=last.index) for each in expected]


class WithoutDataFile(Machine):
    def apply(self, log):
        raise FileNotFoundError("prices.json")


@pytest.mark.parametrize("way_out", ["repair", "delete the record"])
def test_a_sole_voter_halts_if_a_replayed_command_raises_that_had_succeeded(tmp_path, way_out):
    server = SoleServer(tmp_path)
    server.run(b"a", release="old", seals=False)
    for _ in range(2):
        node = server.start(WithoutDataFile(), release="old")
        server.runtime.advance(2)
        assert (isinstance(node.failure, FSMFailedError), node.is_ready()) == (True, False)
        assert "prices.json" in str(node.failure)
        assert str(node.failure).endswith(f"delete {tmp_path / 'raft.results'} first")
        server.stop()

    if way_out == "repair":
        assert server.run(release="old") == ""
        assert server.fsm.commands() == [b"a"]
    else:
        (tmp_path / "raft.results").unlink()
        assert server.start(WithoutDataFile(), release="old").is_ready()
        server.stop()


def test_only_the_open_release_recovers_its_commands_and_then_any_may_start():
    server = SoleServer()
    server.run(b"a", release="old", seals=False)
    with pytest.raises(OtherReleaseError, match=r"^the state .* Recover with that code"):
        server.recover(release="new")
    server.recover(release="old")
    server.run(release="new")
    assert server.fsm.commands() == [b"a"]


def test_a_recovery_that_cannot_read_another_releases_state_asks_for_that_code(server):
    node = server.start(release="new")
    node.snapshot().exception(1)
    server.stop_without_sealing()
    machine = Machine()
    machine.restore = raiser(ValueError("a migration is missing"))

    with pytest.raises(OtherReleaseError, match=r"belongs to release new.*missing.*Recover with"):
        server.recover(machine, release="old")

    server.recover(release="new")
    assert server.run(release="new") == ""
    assert server.fsm.commands() == [b"a"]


def test_a_recovery_does_not_let_its_code_convert_sealed_state(server):
    server.recover(Converting(), release="new")
    server.run(release="old")
    assert server.fsm.commands() == [b"a"]


def test_a_log_of_two_releases_is_recovered_by_each_in_turn(server):
    server.run(b"b", release="new", seals=False)
    for meta in server.snapshots.list():
        server.snapshots.remove(meta.id)
    old, new = [], []

    with pytest.raises(OtherReleaseError, match="part of the log is recovered"):
        server.recover(Machine(old.append), release="old")
    server.recover(Machine(new.append), release="new")

    assert [[log.data for log in each] for each in (old, new)] == [[b"a"], [b"b"]]
    server.run(release="new")
    assert server.fsm.commands() == [b"a", b"b"]


@pytest.mark.parametrize(
    ("release", "expected"), [("", [None] * 3), ("new", ["new", "active", "n1 new active"])]
)
def test_the_statistics_name_a_release_only_while_one_is_used(server, release, expected):
    stats = server.start(release=release).stats()
    assert [stats.get(key) for key in ("release", "release_state", "releases")] == expected
