"""A watcher that has missed changes learns which keys are gone, or is told to read again."""

import io
import random
from itertools import islice, takewhile

import pytest
from freezegun import freeze_time

from raft.endpoint import Endpoint
from raft.shared import Shared, SharedMachine, VersionError, WatchExpiredError
from raft.shared.fsm import watches
from raft.shared.fsm.watches import Horizon
from raft.testing.cluster import Cluster, wait_for

pytestmark = pytest.mark.slow

WAIT_TIMEOUT = 20.0  # seconds
HISTORY = 4  # the number of changes that the node retains, and also of older deletions


@pytest.fixture
def node(monkeypatch):
    monkeypatch.setattr(watches, "_MAX_CHANGES", HISTORY)
    monkeypatch.setattr(watches, "_MAX_TOMBSTONES", HISTORY)
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield cluster.leader().node


@pytest.fixture
def shared(node):
    return Shared(node, timeout=WAIT_TIMEOUT)


@pytest.fixture
def flags(shared):
    return shared.dict("flags")


def overflow_history(shared):
    shared.dict("pages").update(dict.fromkeys(map(str, range(HISTORY + 1))))


def overflow_deletions(source):
    source.update(dict.fromkeys(map(str, range(2 * HISTORY + 1))))
    source.clear()


def save(node):
    snapshot = node.snapshot()
    snapshot.result(WAIT_TIMEOUT)
    meta, reader = snapshot.open()
    with reader:
        return meta, io.BytesIO(reader.read())


def load_snapshot(node):
    """Keep the state and forget its history, as a restart or a snapshot from the leader does."""
    node.restore(*save(node))


def take(changes, count):
    return [(each.key, each.why) for each in islice(changes, count)]


def expire(flags):
    with freeze_time() as clock:
        flags.touch("sale", 5)
        clock.tick(6)
        assert flags.get("sale") is None


@pytest.mark.parametrize("remove", [lambda d: d.delete("sale"), lambda d: d.clear(), expire])
def test_a_resumed_watch_reports_a_deletion_that_has_left_the_history(shared, flags, remove):
    since = flags.set("sale", True)
    remove(flags)
    overflow_history(shared)
    flags.set("end", 1)

    assert take(flags.watch(since=since), 2) == [("sale", "deleted"), ("end", "merged")]


def test_deletions_in_another_dict_do_not_expire_a_watch(shared, flags):
    since = flags.set("sale", True)
    overflow_deletions(shared.dict("cache"))

    assert take(flags.watch(since=since), 1) == [("sale", "merged")]


@pytest.mark.parametrize("limit", ["_MAX_TOMBSTONES", "_MAX_TOMBSTONE_BYTES", "_MAX_HORIZONS"])
def test_a_watch_expires_once_a_deletion_is_forgotten(shared, flags, monkeypatch, limit):
    monkeypatch.setattr(watches, limit, 0)
    since = flags.set("sale", True)
    flags.delete("sale")
    overflow_history(shared)
    if limit == "_MAX_HORIZONS":
        overflow_deletions(shared.dict("cache"))

    with pytest.raises(WatchExpiredError, match=r"dict/flags .* watch\(since=0\)"):
        next(flags.watch(since=since))


def test_a_watch_from_before_a_snapshot_expires_and_can_read_again(node, flags, tmp_path):
    since = flags.update({"sale": True, "dark": True})
    flags.delete("sale")
    load_snapshot(node)

    with Endpoint(node, address := f"unix://{tmp_path}/s"):
        remote = Shared(address, timeout=WAIT_TIMEOUT)
        try:
            with pytest.raises(WatchExpiredError):
                next(remote.dict("flags").watch(since=since))
            assert take(remote.dict("flags").watch(since=0), 1) == [("dark", "merged")]
        finally:
            remote.close()


def test_a_version_that_a_backup_has_undone_stays_expired(node, shared, flags):
    flags.set("dark", True)
    backup = save(node)
    since = flags.set("sale", True)
    node.restore(*backup)

    for _ in range(2):
        with pytest.raises(WatchExpiredError):
            next(flags.watch(since=since))
        overflow_history(shared)


@pytest.mark.parametrize("start", ["now", "zero", "version"])
def test_a_running_watch_and_a_copy_outlast_a_snapshot(node, flags, start):
    version = flags.set("sale", True)
    changes = flags.watch(since={"now": None, "zero": 0, "version": version}[start])
    local = Shared(node).dict("flags").copy()  # on one connection, they would share long polls
    flags.set("dark", True)
    assert "dark" in (each.key for each in changes)

    flags.clear()
    flags.set("end", 1)
    load_snapshot(node)

    assert take(changes, 3) == [("dark", "deleted"), ("sale", "deleted"), ("end", "merged")]
    wait_for(lambda: local == {"end": 1}, WAIT_TIMEOUT, "the copy")


def read_by_conflict(flags):
    with pytest.raises(VersionError) as caught:
        flags.set("sale", False, if_version=0)
    return caught.value.entry


@pytest.mark.parametrize("read", [lambda d: d.entry("sale"), read_by_conflict])
def test_the_version_of_an_old_key_counts_from_its_read(node, flags, monkeypatch, read):
    flags.set("sale", True)
    overflow_history(Shared(node))
    with monkeypatch.context() as patch:
        # The watch may expire if the node's response takes longer than the time since the restore.
        patch.setattr(watches, "Horizon", lambda version, at: Horizon(version, at - WAIT_TIMEOUT))
        load_snapshot(node)

    assert take(flags.watch(since=read(flags).version), 1) == [("sale", "merged")]


def test_a_read_from_before_a_snapshot_does_not_hide_a_deletion(node, flags):
    flags.set("sale", True)
    since = flags.entry("sale").version
    flags.delete("sale")
    load_snapshot(node)

    with pytest.raises(WatchExpiredError):
        next(flags.watch(since=since))


def test_a_caller_that_resumes_after_each_merged_change_misses_nothing(shared, flags):
    flags.update({"a": 1, "b": 1})
    mirror, since = flags.items(), flags.set("c", 0)
    flags.set("d", 2)
    flags.delete("a")
    overflow_history(shared)
    flags.set("c", 3)

    changes = list(islice(flags.watch(since=since), 4))
    assert [each.key for each in changes] == ["a", "b", "d", "c"]
    for count, last in enumerate(changes[:-1], 1):
        rest = takewhile(lambda each: each.key != "c", flags.watch(since=last.version))
        assert apply(dict(mirror), [*changes[:count], *rest]) == {"b": 1, "d": 2}


def apply(mirror, changes):
    for change in changes:
        if change.why in ("deleted", "expired"):
            mirror.pop(change.key, None)
        else:
            mirror[change.key] = change.value
    return mirror


def test_a_mirror_that_resumes_after_random_gaps_equals_the_dict(node, shared, flags):
    chance, mirror, since, expirations = random.Random(1), {}, 0, 0
    actions = [
        *[lambda: flags.set(chance.choice("abcdef"), chance.random())] * 6,
        *[lambda: flags.delete(chance.choice("abcdef"))] * 3,
        flags.clear,
        lambda: overflow_history(shared),
        lambda: load_snapshot(node),
    ]
    for turn in range(40):
        for action in chance.choices(actions, k=chance.randrange(8)):
            flags.set("end", None)
            action()
        end = flags.set("end", turn)
        try:
            apply(mirror, takewhile(lambda at, end=end: at.version < end, flags.watch(since=since)))
        except WatchExpiredError:
            expirations += 1
            mirror = apply(
                {}, takewhile(lambda at, end=end: at.version < end, flags.watch(since=0))
            )
        since, mirror["end"] = end, turn
        assert mirror == flags.items()
    assert 0 < expirations < 20


def test_a_copy_that_was_forked_during_an_update_drops_deleted_keys(flags):
    local = flags.copy()
    local["sale"] = True  # the parent had seen the deletion, but had not removed the key yet

    local._restart_after_fork()

    wait_for(lambda: local == {}, WAIT_TIMEOUT, "the deletion")


def test_the_read_inside_change_does_not_hide_a_deletion(node, flags):
    flags.set("old", True)
    since = flags.set("sale", 1)
    flags.delete("old")
    load_snapshot(node)
    flags.change("sale", lambda old: old + 1)

    with pytest.raises(WatchExpiredError):
        next(flags.watch(since=since))
