"""Test manual recovery: what it reads, the order of its writes, and crashes in between."""

import errno

import pytest

from raft import recover_cluster
from raft.config import Config
from raft.consensus.state import HardState
from raft.consensus.storage.corruption import record_replacing_snapshot
from raft.engine.lifecycle.recovery_commit import derive_cluster_id
from raft.errors import (
    CantRecoverError,
    FSMFailedError,
    InvalidConfigError,
    InvalidConfigurationError,
    LogCorruptError,
    LogGapError,
    SnapshotError,
)
from raft.snapshots import DiscardSnapshotStore, FileSnapshotStore, InmemSnapshotStore
from raft.testing.fsm import BatchingRecordingFSM, RecordedSnapshot, RecordingFSM
from raft.testing.script import configuration_entry, entries, servers
from raft.types import Configuration, EntryID, LogType
from tests.unit.engine.stopped_server import (
    AFTER,
    BEFORE,
    OTHER,
    VOTE,
    CrashError,
    Site,
)

ORDER = [
    "set UnfinishedRecovery",
    "set Recovery",
    "set ClusterID",
    "snapshot",
    "set Incarnations",
    "set IsCopy",
    "set CommittedAsTold",
    "set LogReplacedBy",
    "delete 1-6",
    "set UnfinishedRecovery",
]


# ---- what it does ----


def test_everything_is_in_one_snapshot_with_the_given_configuration():
    site = Site()
    fsm = RecordingFSM()

    assert site.recover(fsm=fsm) == ORDER

    (meta,) = site.snapshots.list()
    assert (meta.index, meta.term, meta.version) == (6, 2, 1)
    assert (meta.configuration, meta.configuration_index) == (AFTER, 6)
    assert (site.store.first_index(), site.store.last_index()) == (0, 0)
    assert HardState.load(site.store) == VOTE
    assert (fsm.restores, fsm.commands()) == (1, [b"2/1", b"3/1", b"4/1", b"5/2", b"6/2"])


def test_a_node_started_over_it_has_the_state_and_the_configuration():
    site = Site()
    site.recover()

    node = site.node()

    assert node.fsm.commands() == [b"2/1", b"3/1", b"4/1", b"5/2", b"6/2"]
    assert (node.core.membership.latest, node.core.membership.committed) == (AFTER, AFTER)
    assert (node.core.state.term, node.core.raft_log.last_index()) == (4, 6)


@pytest.mark.parametrize(
    ("given", "ends_at", "commands"),
    [
        pytest.param(
            {"snapshot": False},
            EntryID(2, 6),
            [b"2/1", b"3/1", b"4/1", b"5/2", b"6/2"],
            id="a log alone",
        ),
        pytest.param({"log": []}, EntryID(1, 3), [b"2/1", b"3/1"], id="a snapshot alone"),
        pytest.param(
            {"log": entries(1, terms=(1, 1, 9, 9))},
            EntryID(1, 3),
            [b"2/1", b"3/1"],
            id="a log with another entry where the snapshot ends, which has replaced it",
        ),
    ],
)
def test_log_or_snapshot_is_enough(given, ends_at, commands):
    """Covers snapshot installation."""
    site = Site(**given)

    site.recover()

    (meta,) = site.snapshots.list()
    assert (EntryID(meta.term, meta.index), meta.configuration) == (ends_at, AFTER)
    assert site.node().fsm.commands() == commands


def test_only_commands_are_applied_and_one_by_one():
    """GAP-17: what lists peers as old protocols did is passed over, too."""
    logs = [
        configuration_entry(4, 1, OTHER),
        *entries(5, terms=(1,), kind=LogType.NOOP),
        *entries(6, terms=(1,)),
        *entries(7, terms=(1,), kind=LogType.BARRIER),
        *entries(8, terms=(1,), kind=LogType.ADD_PEER_DEPRECATED),
    ]
    fsm = BatchingRecordingFSM()

    Site(log=logs).recover(fsm=fsm)

    assert fsm.commands() == [b"2/1", b"3/1", b"6/1"]
    assert (fsm.batches, fsm.configurations) == ([], [])


def test_a_server_that_waited_for_spoiled_entries_waits_no_more():
    """Covers entry checksums: it may lack what it acknowledged, and nobody is left to send it."""
    site = Site()
    site.node().core.corruption.record_former_end(EntryID(4, 9))
    assert not site.node().core.corruption.is_intact()

    writes = site.recover()

    assert writes[-3:-1] == ["delete 1-6", "set DamagedUpto"]
    assert site.node().core.corruption.is_intact()


# ---- what the FSM may do ----


def test_an_apply_exception_does_not_stop_recovery():
    def refuse(log):
        if log.index == 5:
            raise ValueError("no such key")

    site = Site()
    fsm = RecordingFSM(refuse)

    site.recover(fsm=fsm)

    assert fsm.commands() == [b"2/1", b"3/1", b"4/1", b"6/2"]
    assert site.snapshots.list()[0].index == 6


def test_a_fault_of_this_machine_stops_it_and_nothing_is_changed():
    def fail(log):
        raise OSError(errno.EIO, "disk")

    site = Site()
    before = site.contents()

    with pytest.raises(FSMFailedError, match="disk"):
        site.recover(fsm=RecordingFSM(fail))

    assert site.contents() == before


class View(RecordedSnapshot):
    def __init__(self, persist):
        super().__init__([])
        self.persist = persist


def failing(sink):
    raise RuntimeError("out of ideas")


@pytest.mark.parametrize("persist", [failing, lambda sink: sink.cancel()])
def test_a_snapshot_that_cannot_be_persisted_changes_nothing(persist):
    site, fsm, view = Site(), RecordingFSM(), View(persist)
    fsm.snapshot = lambda: view
    before = site.contents()

    with pytest.raises(SnapshotError, match="failed to persist snapshot"):
        site.recover(fsm=fsm)

    assert site.contents() == before
    assert (view.released, site.snapshots.cancelled) == (True, 1)


def test_an_fsm_may_close_the_sink_itself():
    def persist(sink):
        RecordedSnapshot(entries(2, terms=(1,))).persist(sink)
        sink.close()
        sink.close()

    site, fsm, view = Site(), RecordingFSM(), View(persist)
    fsm.snapshot = lambda: view

    writes = site.recover(fsm=fsm)

    assert view.released
    assert writes == ORDER
    assert site.node().fsm.commands() == [b"2/1"]


# ---- what it refuses ----


@pytest.mark.parametrize(("vote", "cluster_id"), [(None, None), (VOTE, b"c1")])
def test_stores_without_a_log_or_a_snapshot_are_refused(vote, cluster_id):
    """Covers SNP-12 of tests/scenarios.md."""
    site = Site(snapshot=False, log=[], vote=vote, cluster_id=cluster_id)

    with pytest.raises(CantRecoverError, match="no initial state"):
        site.recover()

    assert site.store.writes == []


def test_a_configuration_that_cannot_work_is_refused():
    site = Site()

    with pytest.raises(InvalidConfigurationError, match="at least one voter"):
        site.recover(servers(nonvoters=["n1"]))
    with pytest.raises(InvalidConfigError, match="local_id"):
        recover_cluster(Config(), RecordingFSM(), site.store, site.store, site.snapshots, AFTER)

    assert site.store.writes == []


def spoiled(site, index):
    site.store.store_logs([site.store.get_log(index)._replace(data=b"rotten")])
    return {}


class Shelf:
    """Two snapshot stores: the upper one holds a newer snapshot, which cannot be read."""

    def __init__(self, site, index):
        self.site = site
        self.broken = InmemSnapshotStore(runtime=site.runtime)
        self.broken.create(1, index, 2, BEFORE, 1).close()
        self.create = site.snapshots.create

    def list(self):
        both = [*self.site.snapshots.list(), *self.broken.list()]
        return sorted(both, key=lambda meta: (meta.term, meta.index, meta.id), reverse=True)

    def open(self, snapshot_id):
        if snapshot_id == self.broken.list()[0].id:
            raise SnapshotError("checksum")
        return self.site.snapshots.open(snapshot_id)


@pytest.mark.parametrize(
    ("site", "spoil", "error", "said"),
    [
        (Site, lambda site: spoiled(site, 4), LogCorruptError, "entry 4"),
        (Site, lambda site: spoiled(site, 6), LogCorruptError, "entry 6"),
        (lambda: Site(log=entries(5, terms=(1, 1))), lambda _: {}, LogGapError, "missing"),
        (Site, lambda site: {"snapshots": Shelf(site, 9)}, SnapshotError, "the log ends before it"),
        (
            lambda: Site(snapshot=False),
            lambda site: {"snapshots": Shelf(site, 3)},
            SnapshotError,
            "none of 1 snapshots",
        ),
    ],
    ids=[
        *("a corrupt entry", "a corrupt last entry", "a gap above the snapshot"),
        *("a log that ends before an unreadable snapshot", "no snapshot that can be read"),
    ],
)
def test_recovery_that_would_lose_data_fails_and_changes_nothing(site, spoil, error, said):
    site = site()
    options = spoil(site)
    before = site.contents()

    with pytest.raises(error, match=said):
        site.recover(**options)

    assert site.contents() == before


def test_an_older_snapshot_and_the_log_make_up_for_one_that_cannot_be_read():
    site = Site()
    shelf = Shelf(site, 5)

    site.recover(snapshots=shelf)

    assert (shelf.list()[0].index, shelf.list()[0].configuration) == (6, AFTER)


def test_a_snapshot_whose_metadata_was_spoiled_is_missed(tmp_path):
    """It is not listed, and stood for all that was acknowledged: an older one is no way out."""
    site = Site(snapshot=False, log=[])
    snapshots = FileSnapshotStore(tmp_path, runtime=site.runtime)
    for index in (3, 9):
        sink = snapshots.create(1, index, 2, BEFORE, 1)
        RecordedSnapshot([]).persist(sink)
        sink.close()
    (path,) = (tmp_path / "snapshots").glob("2-9-*/meta.json")
    path.write_bytes(path.read_bytes().replace(b'"Index":9', b'"Index":8'))

    with pytest.raises(
        SnapshotError, match=r"term 2 at index 9 cannot be read.*move that snapshot"
    ):
        site.recover(snapshots=snapshots)

    path.parent.rename(tmp_path / "spoiled")
    site.recover(snapshots=snapshots)
    assert (snapshots.list()[0].index, snapshots.list()[0].configuration) == (3, AFTER)


def test_recovery_without_a_lost_snapshot_leaves_the_node_intact(caplog):
    """Nobody else has it either: this is the last resort."""
    site = Site(log=[])
    record_replacing_snapshot(site.store, EntryID(2, 9))

    site.recover()

    assert "continuing without a lost snapshot term=2 index=9" in caplog.text
    assert site.node().core.corruption.is_intact()


def test_a_log_is_not_deleted_for_a_snapshot_that_is_not_kept():
    site = Site(snapshot=False)

    with pytest.raises(SnapshotError, match="does not list snapshot"):
        site.recover(snapshots=DiscardSnapshotStore())

    assert site.store.last_index() == 6


# ---- a crash ----


@pytest.mark.parametrize("crash_at", range(1, len(ORDER) + 1))
def test_after_a_crash_a_node_starts_on_the_old_or_the_new_state(crash_at):
    once, twice = Site(), Site()
    once.recover()
    with pytest.raises(CrashError):
        twice.recover(crash_at=crash_at)

    started = twice.node()
    assert started.fsm.commands()[:2] == [b"2/1", b"3/1"]
    found = started.core.membership.latest, twice.cluster_id(), twice.store.last_index()
    is_committed = crash_at > ORDER.index("snapshot") + 1
    assert found == ((AFTER, once.cluster_id(), 0) if is_committed else (BEFORE, "c1", 6))

    twice.recover()

    once.node()  # has an incarnation made, as the crashed one has
    assert twice.contents() == once.contents()


def test_an_interrupted_recovery_is_left_alone_once_the_log_has_grown():
    """Release 0.2.0 does not know the record, so it starts and appends."""
    site = Site()
    with pytest.raises(CrashError):
        site.recover(crash_at=ORDER.index("snapshot") + 2)
    site.store.store_logs(entries(7, terms=(4,)))

    site.node()

    assert site.store.last_index() == 7


@pytest.mark.parametrize("crash_at", range(5))
def test_a_mistaken_configuration_can_be_made_up_for(crash_at):
    """Covers cluster id check: that of a survivor which was recovered once, and right."""
    once, twice = Site(), Site()
    once.recover()
    twice.recover(OTHER)

    if crash_at:
        with pytest.raises(CrashError):
            twice.recover(AFTER, crash_at=crash_at)
    twice.recover(AFTER)

    assert twice.cluster_id() == once.cluster_id()
    assert twice.node().core.membership.latest == AFTER


# ---- the next cluster id ----


def test_survivors_recovered_alike_agree_whatever_their_logs_hold():
    """Covers cluster id check."""
    one, other = Site(), Site(log=entries(1, terms=(1, 1, 1)))
    turned = Configuration(AFTER.servers[::-1])

    one.recover(AFTER)
    other.recover(turned)

    assert one.cluster_id() == other.cluster_id() == derive_cluster_id("c1", AFTER)
    one.recover(cluster_id="mine")
    assert one.cluster_id() == "mine", "if it is given"


def test_another_cluster_or_configuration_gives_another_id():
    """Covers cluster id check."""
    ids = {"c1"}
    for cluster_id, configuration in (
        (b"c1", AFTER),
        (b"c2", AFTER),
        (b"c1", OTHER),
        (None, AFTER),
    ):
        site = Site(cluster_id=cluster_id)
        site.recover(configuration)
        ids.add(site.cluster_id())

    assert len(ids) == 5


def test_a_cluster_that_has_lived_on_gets_another_id_from_the_same_configuration():
    """Covers cluster id check: what joined it in between is left behind in its turn."""
    site = Site()
    site.recover()
    first = site.cluster_id()
    site.store.store_logs(entries(7, terms=(5,)))

    site.recover()

    assert site.cluster_id() == derive_cluster_id(first, AFTER)
