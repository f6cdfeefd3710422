"""Test entry checksums, and how a node behaves when its log has corrupt entries."""

import io

import pytest

from raft.codec import dumps, pack_incarnation_records
from raft.consensus.candidate import Candidate
from raft.consensus.disk_loss.incarnations import INCARNATION_RECORDS_KEY
from raft.consensus.follower import Follower
from raft.consensus.inbox_messages import LogCorrupted, SnapshotTaken
from raft.consensus.state import HardState, save_committed_configuration
from raft.consensus.storage.corruption import CORRUPTION_KEY, LATEST_CONFIGURATION_KEY
from raft.consensus.storage.store_recovery import recover_disk
from raft.errors import LogCorruptError, RaftInternalError, StorageFailedError
from raft.futures import Future
from raft.messages import (
    AppendEntriesRequest,
    IncarnationRecord,
    InstallSnapshotRequest,
    TimeoutNowRequest,
)
from raft.testing.fsm import RecordedSnapshot
from raft.testing.manual import ManualRuntime
from raft.testing.script import (
    DEADLINE,
    Asked,
    ScriptedNode,
    ScriptedStore,
    configuration_entry,
    entries,
    header,
    servers,
)
from raft.types import ChangeKind, EntryID, RaftState
from tests.unit.roles.fixtures import NOOP, TERM, LeaderHarness, failing
from tests.votes import pre_vote, vote

MEMBERS = servers("n1", "n2", "n3")


def spoil(store, index):
    store.store_logs([store.get_log(index)._replace(data=b"rotten")])


def damaged(*indexes, configuration=MEMBERS, last=6):
    """A node that starts over entries 1 to `last`, some of them changed by the disk."""
    runtime = ManualRuntime()
    store = ScriptedStore(runtime)
    store.store_logs([configuration_entry(1, 1, configuration)])
    store.store_logs(entries(2, terms=(1,) * (last - 1)))
    HardState(1).save(store)
    for index in indexes:
        spoil(store, index)
    return ScriptedNode(runtime=runtime, store=store)


def append(node, prev, logs, commit=0):
    return node.ask(AppendEntriesRequest(header("n2"), 1, prev, 1, tuple(logs), commit))


def has_vote_of(node, last, members=0):
    """Tell whether a candidate whose log ends with `last` gets this node's vote."""
    node.core.set_leader("", "")
    return node.ask(vote(2, last=last, members=members)).response.granted


ALL = [(i, 1) for i in range(1, 7)]  # what `damaged` has on disk


# ---- at start ----


@pytest.mark.parametrize("spoiled", [(2,), (4,), (6,), (5, 3)])
def test_the_log_ends_before_what_is_spoiled_and_nothing_is_deleted(spoiled):
    node = damaged(*spoiled)

    assert node.core.raft_log.last() == EntryID(1, min(spoiled) - 1)
    assert node.stored() == ALL
    assert node.core.corruption.former_end == EntryID(1, 6)
    assert node.store.get(CORRUPTION_KEY) == b"6 1"


def test_a_corrupt_suffix_is_replaced_after_the_former_last_entry_is_recorded():
    node = damaged(4)
    order = []
    node.store.before_write = order.append

    assert node.store.get(CORRUPTION_KEY) == b"6 1"
    assert node.restarted().core.corruption.former_end == EntryID(1, 6)

    node.ask(AppendEntriesRequest(header("n2"), 2, 3, 1, tuple(entries(4, terms=(2,))), 0))

    assert "replace 4 by 4-4" in order
    assert node.stored() == [*ALL[:3], (4, 2)]


@pytest.mark.parametrize(
    ("terms", "left"),
    [((1, 1), ALL), ((1,), ALL), ((1, 2), [*ALL[:4], (5, 2)])],
    ids=["same", "they end with the spoiled one", "another"],
)
def test_a_repair_keeps_later_entries_unless_they_conflict(terms, left):
    """No other disk may have it; and none needs it if the log went on otherwise (§5.3)."""
    node = damaged(4)

    node.ask(AppendEntriesRequest(header("n2"), 2, 3, 1, tuple(entries(4, terms=terms)), 0))

    assert node.stored() == left


@pytest.mark.parametrize(
    "logs",
    [
        [configuration_entry(1, 1, servers("n1")), *entries(2, terms=(1, 1))],
        [
            configuration_entry(1, 1, servers("n1", "n2")),
            *entries(2, terms=(1, 1)),
            configuration_entry(4, 1, servers("n1")),
        ],
    ],
    ids=["it was always alone", "the other one was removed later, by an entry that is whole"],
)
def test_without_another_voter_the_node_does_not_start_and_keeps_everything(runtime, logs):
    """Nobody could send it again: somebody may want to save what is left."""
    store = ScriptedStore(runtime)
    store.store_logs(logs)
    spoil(store, 2)

    with pytest.raises(LogCorruptError, match="entry 2"):
        ScriptedNode(runtime=runtime, store=store)

    assert store.last_index() == len(logs)


def store_with_second_voter(runtime):
    """The store of a first server, which has added n2 in entry 2 and recorded its disk."""
    store = ScriptedStore(runtime)
    store.store_logs([configuration_entry(1, 1, servers("n1"))])
    store.store_logs([configuration_entry(2, 1, servers("n1", "n2"))])
    HardState(1).save(store)
    store.set(
        INCARNATION_RECORDS_KEY,
        dumps(pack_incarnation_records([IncarnationRecord("n2", "disk", 2)])),
    )
    return store


def test_a_node_waits_for_the_voter_that_its_corrupt_entry_has_added(runtime):
    store = store_with_second_voter(runtime)
    spoil(store, 2)

    node = ScriptedNode(runtime=runtime, store=store)
    node.start(Follower)
    runtime.advance(30 * node.core.config.heartbeat_timeout)

    assert node.core.state.role is RaftState.FOLLOWER
    resent = (configuration_entry(2, 1, servers("n1", "n2")),)
    assert node.deliver(AppendEntriesRequest(header("n2"), 2, 1, 1, resent, 0)).response.success
    assert node.core.corruption.is_intact()


def test_a_sole_voter_does_not_wait_for_a_former_voter_that_it_has_a_record_of(runtime):
    store = store_with_second_voter(runtime)
    store.store_logs([configuration_entry(3, 1, servers("n1")), *entries(4, terms=(1, 1))])
    spoil(store, 4)

    with pytest.raises(LogCorruptError, match="entry 4"):
        ScriptedNode(runtime=runtime, store=store)

    assert store.last_index() == 5


def test_a_first_entry_that_is_spoiled_names_nobody_who_could_help():
    with pytest.raises(LogCorruptError, match="entry 1"):
        damaged(1)


def test_a_store_that_does_not_say_which_entry_is_spoiled_stops_the_start():
    """It is told no index, so giving up is not tried for ever."""

    class Vague(ScriptedStore):
        def get_log(self, index):
            raise LogCorruptError("something is damaged")

    runtime = ManualRuntime()
    store = Vague(runtime)
    store.store_logs([configuration_entry(1, 1, MEMBERS)])

    with pytest.raises(LogCorruptError, match="something"):
        ScriptedNode(runtime=runtime, store=store)


# ---- it votes by where its log once ended, and does not lead ----


@pytest.mark.parametrize(
    ("last", "is_granted"),
    [(EntryID(1, 6), True), (EntryID(2, 4), True), (EntryID(1, 5), False), (EntryID(1, 3), False)],
)
def test_a_damaged_node_votes_by_where_its_log_once_ended(last, is_granted):
    node = damaged(4)

    asked = node.ask(pre_vote(2, last=last))

    assert asked.response.granted is is_granted
    assert has_vote_of(node.restarted(), last) is is_granted


def test_an_end_that_is_spoiled_itself_counts_as_of_the_latest_term():
    """Its own term cannot be read, and was not later than that."""
    node = damaged(6)
    HardState(3).save(node.store)
    node.store.set(CORRUPTION_KEY, b"0")

    again = node.restarted()

    assert again.core.corruption.former_end == EntryID(3, 6)


def test_a_log_that_can_be_read_again_up_to_its_end_is_whole():
    node = damaged(6)
    HardState(3).save(node.store)
    again = node.restarted()
    assert not again.core.corruption.is_intact()

    again.store.replace_suffix(6, entries(6, terms=(1,)))

    assert again.restarted().core.corruption.is_intact()


def test_members_stay_known_when_their_entry_is_spoiled():
    """Else the server would take itself for a blank one, and follow anybody."""
    node = damaged()
    spoil(node.store, 1)
    node.store.before_write = failing
    with pytest.raises(StorageFailedError):
        node.core.save_hard_state(HardState(5))
    node.store.before_write = lambda _: None

    assert recover_disk(node.core)

    assert node.core.raft_log.last_index() == 0
    assert node.core.membership.latest == MEMBERS


def test_the_mark_of_an_early_version_counts_as_of_the_latest_term():
    runtime = ManualRuntime()
    store = ScriptedStore(runtime)
    store.set(CORRUPTION_KEY, b"9")
    HardState(4).save(store)

    assert ScriptedNode(runtime=runtime, store=store).core.corruption.former_end == EntryID(4, 9)


def test_a_damaged_node_does_not_say_who_the_voters_are():
    """It may have lost a later configuration. Who asked would wait for a removed server's word."""
    assert damaged(4).ask(pre_vote(2)).response.voters is None


def test_a_damaged_node_does_not_campaign():
    node = damaged(4)

    node.play(Follower, DEADLINE, DEADLINE, DEADLINE)
    assert node.core.state.role is RaftState.FOLLOWER
    assert node.ask(TimeoutNowRequest(header("n2"))).error is not None
    node.play(Candidate)
    assert node.core.state.role is RaftState.FOLLOWER


def test_entries_up_to_the_old_end_make_it_whole():
    node = damaged(4, 6)

    assert append(node, 3, entries(4, terms=(1, 1))).response.success
    assert not node.core.corruption.is_intact()
    assert append(node, 5, entries(6, terms=(1,))).response.success

    assert node.core.corruption.is_intact()
    assert int(node.store.get(CORRUPTION_KEY)) == 0
    assert node.restarted().core.corruption.is_intact()


@pytest.mark.parametrize(
    ("term", "index", "left"),
    [(1, 6, []), (1, 4, [5, 6]), (1, 5, [6]), (2, 5, [])],
    ids=["at the old end", "at the damage", "between", "of another past"],
)
def test_a_snapshot_over_the_damage_makes_it_whole_and_keeps_what_goes_on(term, index, left):
    node = damaged(4)
    node.start(Follower)
    pieces = []

    class Sink:
        write = pieces.append

    RecordedSnapshot([]).persist(Sink())
    data = b"".join(pieces)
    request = InstallSnapshotRequest(header("n2"), term, index, term, MEMBERS, 1, len(data))
    asked = Asked(request, io.BytesIO(data))

    node.core.inbox.deliver(asked.rpc)
    node.runtime.run()

    assert asked.response.success
    assert node.core.corruption.is_intact()
    assert [each for each, _ in node.stored() if each > index] == left
    assert node.core.raft_log.last_index() == max([index, *left])


# ---- while it runs ----


def running(*terms, **more):
    """A follower whose entries are on disk only."""
    node = ScriptedNode(log=entries(2, terms=terms), config={"recent_log_bytes": 0}, **more)
    node.start(Follower)
    return node


def test_an_entry_that_is_spoiled_when_it_shall_be_applied_comes_again():
    node = running(1, 1, 1)
    spoil(node.store, 3)

    node.deliver(AppendEntriesRequest(header("n2"), 1, 4, 1, (), 4))
    node.runtime.advance(0.25)
    assert node.core.raft_log.last_index() == 2
    assert not node.core.corruption.is_intact()
    node.deliver(AppendEntriesRequest(header("n2"), 1, 2, 1, tuple(entries(3, terms=(1, 1))), 4))
    node.runtime.advance(0.25)

    assert node.fsm.commands() == [b"2/1", b"3/1", b"4/1"]
    assert node.core.corruption.is_intact()
    assert node.crashes == []


def test_a_second_damage_does_not_forget_how_far_the_log_once_went():
    node = damaged(4)
    assert append(node, 3, entries(4, terms=(1,))).response.success
    spoil(node.store, 4)

    again = node.restarted()

    assert (again.core.raft_log.last_index(), again.core.corruption.former_end) == (
        3,
        EntryID(1, 6),
    )


def test_a_corrupt_last_entry_of_unknown_term_does_not_shorten_the_former_end():
    node = damaged(4, 5)
    assert append(node, 3, entries(4, terms=(1,))).response.success
    HardState(3).save(node.store)
    spoil(node.store, 4)

    assert node.restarted().core.corruption.former_end == EntryID(3, 6)


@pytest.mark.parametrize(("term", "is_whole"), [(1, False), (2, True)])
def test_an_entry_of_a_later_term_makes_a_shorter_log_whole(term, is_whole):
    """All that was committed lies before it. Found by the simulation: nothing more was written."""
    node = damaged(4)
    spoil(node.store, 5)
    request = AppendEntriesRequest(header("n2"), term, 3, 1, tuple(entries(4, terms=(term,))), 4)

    assert node.ask(request).response.success

    assert node.core.corruption.is_intact() is is_whole
    node.runtime.run()
    assert node.restarted().core.corruption.is_intact() is is_whole


def test_a_late_report_does_not_harm_what_has_come_again():
    node = running(1, 1, 1)
    error = LogCorruptError("entry 3", 3)

    node.core.inbox.post(LogCorrupted(error))
    node.runtime.advance(0.3)

    assert node.stored() == [(1, 1), (2, 1), (3, 1), (4, 1)]
    assert (node.core.corruption.is_intact(), node.core.storage_error) == (True, None)


def test_below_the_snapshot_it_is_merely_dropped():
    node = running(1, 1, 1)
    node.core.raft_log.set_snapshot_boundary(EntryID(1, 3))
    spoil(node.store, 2)

    node.core.inbox.post(LogCorrupted(LogCorruptError("entry 2", 2)))
    node.runtime.run()

    assert node.stored() == [(3, 1), (4, 1)]
    assert (node.core.corruption.is_intact(), node.core.storage_error) == (True, None)


@pytest.mark.parametrize("is_alone", [False, True])
def test_a_corrupt_applied_entry_triggers_a_snapshot(is_alone):
    """Nobody is asked, nothing is lost, and a leader leads on."""
    harness = LeaderHarness(servers("n1")) if is_alone else LeaderHarness(storing=["n2", "n3"])
    taken = []
    harness.core.snapshotter.take_now = lambda: taken.append("snapshot")
    spoil(harness.node.store, NOOP)

    harness.core.inbox.post(LogCorrupted(LogCorruptError("entry", NOOP)))
    harness.runtime.run()

    assert harness.is_leading()
    assert len(taken) == 1
    assert harness.node.store.last_index() == NOOP


def test_a_leader_that_lacks_what_it_has_to_apply_leaves():
    harness = LeaderHarness(storing=["n2", "n3"])
    harness.storing.clear()
    in_flight = harness.node.apply(b"y")
    spoil(harness.node.store, NOOP + 1)

    harness.core.inbox.post(LogCorrupted(LogCorruptError("entry", NOOP + 1)))
    harness.runtime.run()

    assert not harness.is_leading()
    assert isinstance(in_flight.error(0), StorageFailedError)


def test_a_leader_whose_snapshot_covers_it_leads_on():
    harness = LeaderHarness(storing=["n2", "n3"])
    harness.core.raft_log.set_snapshot_boundary(EntryID(TERM, NOOP))
    spoil(harness.node.store, 2)

    harness.core.inbox.post(LogCorrupted(LogCorruptError("entry 2", 2)))
    harness.runtime.run()

    assert harness.is_leading()
    assert harness.node.store.first_index() == 3


def test_a_lone_voter_that_lacks_what_it_has_to_apply_halts_and_keeps_everything():
    harness = LeaderHarness(servers("n1"))

    harness.core.inbox.post(LogCorrupted(LogCorruptError("entry", NOOP + 1)))
    harness.runtime.run()

    (crash,) = harness.node.crashes
    assert isinstance(crash, RaftInternalError)
    assert "restore a backup" in str(crash)
    assert harness.node.store.last_index() == NOOP


def test_a_snapshot_of_our_own_behind_the_old_end_makes_it_whole():
    """The FSM has what the log lacks; without this, two of three could elect nobody."""
    node = damaged()
    node.start(Follower)
    node.core.apply_committed(6)
    node.runtime.run()
    node.core.snapshotter.failure = "the disk was full"  # else it would take one by itself
    spoil(node.store, 4)
    node.core.inbox.post(LogCorrupted(LogCorruptError("entry 4", 4)))
    node.runtime.advance(0.25)
    assert not node.core.corruption.is_intact()

    future = Future(node.host)
    node.core.fsm.capture(future)
    node.runtime.run()
    view = future.result(0)
    sink = node.snapshots.create(1, view.last.index, view.last.term, MEMBERS, 1)
    view.snapshot.persist(sink)
    sink.close()
    node.core.inbox.post(SnapshotTaken(node.snapshots.list()[0]))
    node.runtime.advance(0.02)

    assert node.core.corruption.is_intact()


def test_a_damaged_last_entry_is_not_taken_for_one_of_a_term_that_began_after_it():
    """So it is after an orderly stop, at which the leader hands over first."""
    node = damaged()
    node.ask(vote(2))
    spoil(node.store, 6)

    again = node.restarted()
    again.ask(vote(3))

    assert again.restarted().core.corruption.former_end == EntryID(1, 6)


@pytest.mark.parametrize("index", [6, 7])
def test_a_damaged_entry_that_came_after_the_vote_may_be_of_its_term(index):
    node = damaged()
    node.ask(vote(2))
    node.ask(AppendEntriesRequest(header("n2"), 2, index - 1, 1, tuple(entries(index, terms=[2]))))
    spoil(node.store, index)

    assert node.restarted().core.corruption.former_end == EntryID(2, index)


def test_a_server_that_has_lost_the_members_knows_by_its_notes_that_there_are_others():
    node = damaged()
    spoil(node.store, 1)
    with pytest.raises(LogCorruptError):
        node.restarted()
    node.core.incarnations.prepare_record("n2", "0b0b")()

    again = node.restarted()

    assert again.core.corruption.former_end == EntryID(1, 6)
    first = (configuration_entry(1, 1, MEMBERS), *entries(2, terms=[1]))
    again.ask(AppendEntriesRequest(header("n2"), 1, entries=first))
    assert again.core.corruption.is_intact()
    assert again.core.membership.latest == MEMBERS


# ---- two voters ----


def two(*spoiled):
    return damaged(*spoiled, configuration=servers("n1", "n2"))


def left_alone():
    """The damaged last entry has removed the other one."""
    node = two(6)
    save_committed_configuration(node.store, 6)
    return node


@pytest.mark.parametrize(
    ("spoiled", "last"), [([3], EntryID(1, 5)), ([3, 6], EntryID(1, 5)), ([6], EntryID(1, 5))]
)
def test_of_two_voters_the_whole_one_can_lead_though_its_log_is_shorter(spoiled, last):
    """What only the damaged one had was never committed: the two make a majority only together."""
    node = two(*spoiled)
    assert not has_vote_of(node, last)  # of 2236290, which does not say by which members

    assert has_vote_of(node, last, members=1)


@pytest.mark.parametrize(
    ("node", "last", "members"),
    [
        (lambda: damaged(3), EntryID(1, 5), 1),  # a third may have made a majority with this one
        (lambda: two(3), EntryID(1, 5), 4),  # the candidate knows of a later configuration
        (left_alone, EntryID(1, 5), 1),
        (two, EntryID(1, 5), 1),  # this one is whole, and can lead itself
    ],
)
def test_no_vote_where_the_shorter_log_may_lack_what_was_committed(node, last, members):
    assert not has_vote_of(node(), last, members=members)


@pytest.mark.parametrize(
    ("last", "is_granted"), [(EntryID(1, 9), False), (EntryID(2, 8), True), (EntryID(3, 8), True)]
)
def test_a_pair_is_recognized_by_the_term_of_its_configuration_too(last, is_granted):
    """A leader of term 1 has another configuration at index 8, and lacks the committed entry 7."""
    node = damaged()
    pair = configuration_entry(8, 2, servers("n1", "n2"))
    logs = (*entries(7, terms=(2,)), pair, *entries(9, terms=(2, 2)))
    assert node.ask(AppendEntriesRequest(header("n3"), 2, 6, 1, logs, 7)).response.success
    spoil(node.store, 10)

    assert has_vote_of(node.restarted(), last, members=8) is is_granted


def test_a_follower_whose_corrupt_entry_added_a_third_voter_elects_no_shorter_log():
    node = two()
    assert append(node, 6, [configuration_entry(7, 1, MEMBERS)]).response.success
    spoil(node.store, 7)

    assert not has_vote_of(node.restarted(), EntryID(1, 6), members=1)


def test_a_partial_repair_does_not_forget_that_the_members_have_changed():
    node = two()
    assert append(node, 6, [configuration_entry(7, 1, MEMBERS)]).response.success
    spoil(node.store, 7)
    again = node.restarted()

    assert append(again, 6, []).response.success

    assert not has_vote_of(again, EntryID(1, 6), members=1)


def test_a_configuration_that_was_truncated_does_not_block_the_election_of_a_pair():
    node = two()
    assert append(node, 6, [configuration_entry(7, 1, MEMBERS)]).response.success
    request = AppendEntriesRequest(header("n2"), 2, 6, 1, tuple(entries(7, terms=(2,))))
    assert node.ask(request).response.success
    spoil(node.store, 7)
    again = node.restarted()

    assert again.ask(vote(3, last=EntryID(1, 6), members=1)).response.granted


def test_a_snapshot_is_acknowledged_only_after_its_configuration_is_marked():
    node = two()
    node.start(Follower)
    RecordedSnapshot([]).persist(sink := io.BytesIO())
    request = InstallSnapshotRequest(header("n2"), 1, 9, 1, MEMBERS, 8, sink.tell())
    asked = Asked(request, io.BytesIO(sink.getvalue()))

    node.core.inbox.deliver(asked.rpc)
    node.runtime.run()

    assert asked.response.success
    assert node.store.get(LATEST_CONFIGURATION_KEY) == b"8"


def test_a_leader_commits_nothing_by_a_new_configuration_before_it_has_marked_it():
    pair = LeaderHarness(servers("n1", "n2"), storing=["n2"])
    pair.storing.clear()
    write, marked = pair.node.apply(b"pending"), pair.runtime.event()
    pair.node.store.before_write = lambda name: "LatestConfiguration" in name and marked.wait()

    removal = pair.change(ChangeKind.REMOVE_SERVER, "n2")
    assert pair.state.commit_index == NOOP

    marked.set()
    pair.runtime.run()
    assert write.done()
    assert pair.node.store.get(LATEST_CONFIGURATION_KEY) == b"%d" % removal.index()
