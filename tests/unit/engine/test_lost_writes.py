"""Test that a server never discards committed entries silently when a leader lacks them."""

import json
from dataclasses import replace

import pytest

from raft.codec import MAX_TERM_RANGES, decode_message, encode_message, unpack_term_ranges
from raft.consensus.disk_loss.commit_history import Conflict, find_conflict, merge
from raft.consensus.disk_loss.incarnations import INCARNATION_KEY
from raft.errors import CommittedConflictError, ProtocolError
from raft.messages import InstallSnapshotRequest, TermRange
from raft.snapshots import FileSnapshotStore
from raft.testing.script import ScriptedNode, entries, header, servers
from raft.types import EntryID, Log
from tests.unit.engine.cores import describe_local_problems, explain
from tests.unit.engine.forked_logs import FORKED, append, install, old_leader, overwrite, saved
from tests.unit.engine.stopped_server import Site

# The committed entries of a leader that has entries 1 to 3 of `old_leader`, and lacks the others.
LOST = [(4, "lost"), (5, "lost"), (6, "maybe_committed")]


@pytest.fixture
def running(tmp_path):
    return old_leader(FileSnapshotStore(tmp_path))


@pytest.fixture
def restarted(running):
    """The same node after a crash, which has cost it the commit index."""
    return running.restarted()


def findings(node):
    return " ".join(explain(node.core))


# ---- a restarted server saves the entries, and follows the leader ----


def test_committed_entries_are_saved_before_they_are_truncated(restarted, tmp_path):
    before_write = []
    restarted.store.before_write = lambda name: (
        "replace" in name and before_write.extend(saved(tmp_path))
    )

    assert overwrite(restarted).response.success

    assert before_write == LOST
    assert restarted.stored()[-1] == (4, 2)


def test_a_saved_entry_has_all_that_is_needed_to_repeat_it(restarted, tmp_path):
    overwrite(restarted)

    path = tmp_path / "lost-entries-4-5.jsonl"
    assert path.stat().st_mode & 0o777 == 0o600
    assert json.loads(path.read_text().splitlines()[0]) == {
        "index": 4,
        "term": 1,
        "status": "lost",
        "type": "command",
        "appended_at": 0,
        "text": "4/1",
        "data": b"4/1".hex(),
        "extensions": "",
        "operation_id": "",
    }


def test_the_loss_is_reported_across_restarts_until_the_file_is_moved(restarted, tmp_path):
    overwrite(restarted)
    node, path = restarted.restarted(), tmp_path / "lost-entries-4-5.jsonl"

    assert explain(node.core)[0].startswith("Acknowledged writes are lost")
    assert str(path) in describe_local_problems(node.core)
    path.unlink()
    assert describe_local_problems(node.core) == ""


def test_probes_of_an_earlier_release_lead_to_one_exact_file(restarted, tmp_path):
    assert not restarted.ask(append(2, (5, 2))).response.success
    assert restarted.ask(append(2, (2, 1))).response.success

    assert restarted.ask(append(2, (2, 1), entries(3, terms=(1, 2, 2)))).response.success

    assert saved(tmp_path) == LOST


@pytest.mark.parametrize(
    ("last", "ranges", "expected"),
    [
        (EntryID(2, 9), FORKED, LOST),
        (EntryID(2, 5), (), [*((index, "maybe_lost") for index in (1, 2, 3, 4)), *LOST[1:]]),
    ],
    ids=["with term ranges", "from an earlier release"],
)
def test_committed_entries_are_saved_before_a_snapshot_replaces_them(
    restarted, tmp_path, last, ranges, expected
):
    assert install(restarted, last, ranges).response.success

    assert saved(tmp_path) == expected
    assert restarted.stored() == []


@pytest.mark.parametrize("is_exact", [True, False])
def test_entries_of_a_reused_term_are_not_taken_for_the_leaders(tmp_path, is_exact):
    """Both logs have an entry 2 of term 2, so Raft's consistency check would pass."""
    node = ScriptedNode(snapshots=FileSnapshotStore(tmp_path))
    node.ask(append(2, (1, 1), [Log(2, 2, appended_at=100).sealed()], commit=2))
    node = node.restarted()
    ranges = (TermRange(1, 1, 1),) * is_exact + (TermRange(2, 2, 2, 200),)

    asked = node.ask(append(3, (2, 2), ranges=ranges))

    assert saved(tmp_path)[-1] == (2, "lost")
    if is_exact:
        assert (asked.response.success, node.stored()) == (False, [(1, 1)])
    else:
        assert isinstance(asked.error, CommittedConflictError)


def test_a_server_passes_on_the_term_ranges_that_came_with_a_snapshot(tmp_path):
    node = ScriptedNode(snapshots=FileSnapshotStore(tmp_path))

    install(node, EntryID(2, 9), FORKED)
    node.ask(append(2, (9, 2), entries(10, terms=(2,)), commit=10))

    assert node.restarted().core.commit_history.ranges() == (FORKED[0], TermRange(2, 4, 10))


def test_entries_that_cannot_be_saved_are_kept_until_they_can(restarted, tmp_path):
    (tmp_path / "lost-entries.tmp").mkdir()

    assert "n1 cannot save them" in str(overwrite(restarted).error)
    assert "n1 cannot save them" in str(install(restarted, EntryID(2, 9), FORKED).error)
    assert "n1 cannot save them" in findings(restarted)
    assert restarted.stored()[-1] == (6, 1)

    (tmp_path / "lost-entries.tmp").rmdir()
    assert overwrite(restarted).response.success
    assert saved(tmp_path) == LOST
    assert "cannot save" not in findings(restarted)


def test_a_clean_shutdown_records_entries_that_were_not_applied(running, tmp_path):
    running.core.fsm.stop()
    running.ask(append(1, (6, 1), entries(7, terms=(1,)), commit=7))
    running.core.commit_history.store_at_shutdown()

    running.restarted().ask(append(2, (6, 1), entries(7, terms=(2,))))

    assert saved(tmp_path) == [(7, "lost")]


def test_a_saved_file_is_never_replaced_by_a_different_one(tmp_path):
    store = FileSnapshotStore(tmp_path)

    paths = [store.save_lost_entries("4-5", [line]) for line in (b"a\n", b"a\n", b"b\n")]

    assert paths[0] == paths[1] != paths[2]
    assert set(store.lost_entry_files()) == set(paths)


# ---- a server that cannot undo the entries saves them, and rejects the leader ----


@pytest.mark.parametrize(
    "send",
    [
        overwrite,
        lambda node: node.ask(append(2, (9, 2), ranges=FORKED)),
        lambda node: install(node, EntryID(2, 9), FORKED),
    ],
    ids=["entries", "probe", "snapshot"],
)
def test_a_server_that_has_applied_the_entries_saves_and_keeps_them(running, tmp_path, send):
    asked = send(running)

    assert isinstance(asked.error, CommittedConflictError)
    assert saved(tmp_path) == LOST
    assert running.stored()[-1] == (6, 1)
    # The leader shows the error of its latest request.
    for text in (findings(running), str(running.ask(append(2, (0, 0))).error)):
        assert "lost-entries-4-5.jsonl" in text
        assert "Keep the data directory of n1" in text
        assert "rebuild" not in text.lower()


def test_a_conflict_with_compacted_entries_is_not_acknowledged(running):
    running.core.raft_log.set_snapshot_boundary(EntryID(1, 5))
    running.core.raft_log.compact_step(5)

    assert isinstance(overwrite(running).error, CommittedConflictError)


def test_a_server_without_files_rejects_the_leader_after_a_clean_shutdown():
    node = old_leader()
    node.core.commit_history.store_at_shutdown()
    node = node.restarted()

    assert isinstance(overwrite(node).error, CommittedConflictError)
    assert node.stored()[-1] == (6, 1)
    assert "Acknowledged writes are lost" in findings(node)


# ---- no false alarms ----


def test_uncommitted_entries_are_replaced_without_a_report(restarted):
    assert restarted.ask(append(2, (5, 1), entries(6, terms=(2,)))).response.success
    assert install(restarted, EntryID(2, 9), (TermRange(1, 1, 5), TermRange(2, 6, 9))).response

    assert describe_local_problems(restarted.core) == ""


def test_a_running_server_does_not_report_its_uncommitted_entries_as_lost(running):
    running.ask(append(1, (6, 1), entries(7, terms=(1, 1)), commit=7))

    assert running.ask(append(2, (7, 1), entries(8, terms=(2,)))).response.success

    assert describe_local_problems(running.core) == ""


@pytest.mark.parametrize("damage", [lambda _: b"", lambda r: r[:-1], lambda r: r[:-1] + b"\xff"])
def test_a_damaged_commit_record_is_ignored(running, tmp_path, damage):
    path = tmp_path / "raft.committed"
    path.write_bytes(damage(path.read_bytes()))

    assert running.restarted().core.commit_history.ranges() == ()


def test_the_commit_record_of_another_data_directory_is_ignored(running):
    running.store.set(INCARNATION_KEY, b"another")

    assert running.restarted().core.commit_history.ranges() == ()


def test_a_commit_record_that_is_older_than_the_log_raises_no_alarm(restarted, tmp_path):
    """An earlier release has replaced the entries, and has left the record as it was."""
    restarted.store.replace_suffix(4, entries(4, terms=(2, 2)))
    node = restarted.restarted()

    assert node.ask(append(2, (5, 2), entries(6, terms=(2,)), 6, FORKED)).response.success

    assert describe_local_problems(node.core) == ""
    assert node.core.commit_history.ranges() == (TermRange(1, 1, 3), TermRange(2, 4, 6))


@pytest.mark.parametrize("terms", [(2, 2, 2), (2, 2), (3, 3, 3)])
def test_a_commit_record_that_the_log_contradicts_is_ignored(tmp_path, terms):
    """The log was restored from older files, and 0.1.0 ran on it without updating the record."""

    def commit(folder, terms, appended_at):
        node = ScriptedNode(snapshots=FileSnapshotStore(tmp_path / folder))
        logs = [Log(i, term, appended_at=appended_at).sealed() for i, term in enumerate(terms, 2)]
        node.ask(append(terms[-1], (1, 1), logs, commit=logs[-1].index))
        return node

    before, node = commit("before", (2, 2, 2), 100), commit("after", terms, 200)
    history = before.core.commit_history
    history.set_incarnation(node.core.header.incarnation)
    history.store_at_shutdown()
    (tmp_path / "before/raft.committed").replace(tmp_path / "after/raft.committed")
    node, last = node.restarted(), len(terms) + 1
    ranges = (TermRange(1, 1, 1), TermRange(terms[-1], 2, last, 200))

    assert node.core.commit_history.ranges() == ()
    assert node.ask(append(4, (last, terms[-1]), ranges=ranges)).response.success
    assert "lost" not in findings(node)


def test_commands_are_applied_if_the_commit_record_cannot_be_written(tmp_path):
    (tmp_path / "raft.committed").mkdir()

    node = old_leader(FileSnapshotStore(tmp_path))

    assert (node.core.state.applied_index, node.crashes) == (5, [])


def test_the_commit_record_is_not_synced_while_entries_commit(running, monkeypatch):
    syncs = []
    monkeypatch.setattr("os.fsync", syncs.append)
    monkeypatch.setattr("raft.util.system._FULL_SYNC", None)  # or macOS would not call `fsync`

    running.ask(append(1, (6, 1), commit=6))

    assert running.restarted().core.commit_history.ranges() == (TermRange(1, 1, 6),)
    assert syncs == []


# ---- term ranges ----


@pytest.mark.parametrize(
    ("own", "other", "conflict"),
    [
        ([(1, 1, 5)], [(1, 1, 3)], None),
        ([(1, 1, 5)], [(1, 1, 5), (2, 6, 9)], None),
        ([(1, 1, 5)], [(3, 6, 9)], None),
        ([(2, 4, 5, 100)], [(2, 5, 5, 200)], None),
        ([(2, 4, 5, 100)], [(2, 4, 5, 0)], None),
        ([(1, 1, 5)], [(1, 1, 4), (2, 5, 9)], Conflict(5, 4)),
        ([(1, 1, 5)], [(2, 5, 9)], Conflict(5, 0)),
        ([(1, 1, 3), (3, 4, 5)], [(1, 1, 3), (2, 4, 9)], Conflict(4, 3)),
        ([(1, 1, 3), (3, 4, 5)], [(1, 1, 4)], Conflict(4, 3)),
        ([(1, 1, 4), (2, 5, 6)], [(1, 1, 3), (2, 4, 6)], Conflict(4, 3, reuses_term=True)),
    ],
)
def test_two_logs_conflict_where_their_terms_differ(own, other, conflict):
    ranges = [tuple(TermRange(*each) for each in side) for side in (own, other)]

    assert find_conflict(*ranges) == conflict


def test_only_the_latest_terms_are_remembered():
    ranges = [TermRange(term, term, term) for term in range(1, 100)]

    assert merge(ranges) == tuple(ranges[-MAX_TERM_RANGES:])


@pytest.mark.parametrize(
    "request_", [append(2, (3, 1)), InstallSnapshotRequest(header("n2"), 2, 9, 2)]
)
def test_term_ranges_survive_encoding(request_):
    message = replace(request_, term_ranges=FORKED)

    assert decode_message(*encode_message(message)) == message


@pytest.mark.parametrize("value", [[], b"short", bytes(32)])
def test_invalid_term_ranges_are_rejected(value):
    with pytest.raises(ProtocolError):
        unpack_term_ranges(value, "term_ranges")


# ---- a recovery treats entries as committed that may never have been acknowledged ----


@pytest.fixture
def recovered(tmp_path):
    """A node whose recovered state ends with entry 6 of term 2."""
    site = Site(snapshot=False)
    site.snapshots = FileSnapshotStore(tmp_path)
    site.recover(servers("n1", "n2", "n3"))
    return site.node()


def test_a_recovered_state_that_is_ahead_is_not_reported_as_a_certain_loss(recovered, tmp_path):
    asked = recovered.ask(append(9, (5, 2), entries(6, terms=(9,))))

    assert isinstance(asked.error, CommittedConflictError)
    for text in (str(asked.error), findings(recovered), findings(recovered.restarted())):
        assert "may or may not include acknowledged writes" in text
        assert "writes are lost" not in text
    assert not list(tmp_path.glob("lost-entries*"))


def test_a_loss_of_entries_committed_after_a_recovery_is_reported(recovered, tmp_path):
    recovered.ask(append(8, (6, 2), entries(7, terms=(8,)), commit=7))

    recovered.ask(append(9, (5, 2), entries(6, terms=(9,))))

    assert "Acknowledged writes are lost" in findings(recovered)
    assert saved(tmp_path) == [(7, "lost")]


def test_discarded_entries_leave_the_commit_record_before_they_leave_the_log(restarted):
    history, recorded = restarted.core.commit_history, []
    restarted.store.before_write = lambda name: (
        "replace" in name and recorded.extend(history._decode(history.files.read_commit_record()))
    )

    overwrite(restarted)

    assert [(each.term, each.last) for each in recorded] == [(1, 3)]


def test_a_rejected_leader_is_forgotten_with_the_commit_index_that_it_has_reported(running):
    running.core.commit_floor.floor = EntryID(2, 50)

    assert isinstance(overwrite(running).error, CommittedConflictError)

    assert running.core.state.leader == ("", "")
    assert running.core.commit_floor.floor == EntryID(0, 0)


def test_the_record_covers_every_batch_of_a_term(running, tmp_path):
    running.ask(append(1, (6, 1), commit=6))

    overwrite(running.restarted())

    assert saved(tmp_path) == [(4, "lost"), (5, "lost"), (6, "lost")]
