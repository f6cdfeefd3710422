"""Test message delivery on the simulated network, and crash behavior of the simulated disk."""

import io
from dataclasses import replace

import pytest

from raft.codec import encode_hard_state
from raft.errors import (
    ConnectionLostError,
    LogNotFoundError,
    PeerUnreachableError,
    RPCTimeoutError,
    TransportError,
    TransportShutdownError,
    WrongServerError,
)
from raft.interfaces import (
    RangeLogStore,
    ReservingStore,
    SuffixReplacingLogStore,
    WithClose,
    WithDelivery,
    WithIdentity,
    WithPreVote,
)
from raft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    ForwardRequest,
    ForwardResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    RPCHeader,
)
from raft.testing.contracts import entries
from raft.testing.invariants import Invariants
from raft.testing.simulation.disk import SimDisk, SimReplacingStore, SimSnapshotStore, SimStore
from raft.testing.simulation.network import SimNetwork
from raft.testing.simulation.runtime import Scheduler, SimRuntime
from raft.testing.simulation.transport import SimTransport
from raft.transport.delivery import CONSUMER_QUEUE_SIZE
from raft.types import EMPTY_CONFIGURATION
from tests.faults.simulation.worlds import first_task

pytestmark = pytest.mark.quick

A, B = RPCHeader("a", "a:1"), RPCHeader("b", "b:1")
VOTE = RequestVoteRequest(A, 2, 0, 0)
HEARTBEAT = AppendEntriesRequest(A, 2)


def appending(first, last):
    return AppendEntriesRequest(A, 2, first - 1, 0, tuple(entries(first, last, term=2)))


class World:
    """Two servers; b records what comes and answers it at once."""

    def __init__(self, scheduler):
        self.scheduler = scheduler
        self.network = SimNetwork(scheduler, Invariants())
        self.a, self.b = (
            SimTransport(self.network, SimRuntime(scheduler, name), f"{name}:1") for name in "ab"
        )
        self.a.identify("a", lambda: None)
        self.b.identify("b", lambda: None)
        self.b.deliver_to(self.take)
        self.requests, self.snapshot = [], b""

    def take(self, rpc):
        self.requests.append(rpc.command)
        if isinstance(rpc.command, RequestVoteRequest):
            rpc.respond(RequestVoteResponse(B, 2, granted=True))
        elif isinstance(rpc.command, InstallSnapshotRequest):
            while piece := rpc.reader.read(100):
                self.snapshot += piece
            rpc.respond(InstallSnapshotResponse(B, 2, success=True))
        elif isinstance(rpc.command, ForwardRequest):
            rpc.respond(ForwardResponse(B, 2, reason="b does not lead"))
        else:
            last = rpc.command.prev_log_index + len(rpc.command.entries)
            rpc.respond(AppendEntriesResponse(B, 2, last, success=True))


in_world = first_task(World)


@in_world
def test_it_offers_all_optional_contracts(world):
    contracts = (WithClose, WithDelivery, WithIdentity, WithPreVote)

    assert [isinstance(world.a, contract) for contract in contracts] == [True] * 4


@in_world
def test_a_delivered_message_is_a_copy_of_the_sent_one(world):
    sent = appending(1, 3)
    answer = world.a.append_entries("b", "b:1", sent)
    (arrived,) = world.requests

    assert arrived == sent
    assert arrived is not sent
    assert arrived.entries[0] is not sent.entries[0]
    assert answer == AppendEntriesResponse(B, 2, 3, success=True)


@in_world
def test_a_lost_message_is_a_timeout(world):
    world.network.loss = 1.0
    with pytest.raises(RPCTimeoutError):
        world.a.request_vote("b", "b:1", VOTE, 2.0)

    assert (world.requests, world.scheduler.now) == ([], pytest.approx(1002.0, abs=0.1))


@in_world
def test_a_call_times_out_by_the_clock_of_its_process(world):
    world.network.loss = 1.0
    world.a.process.set_rate(0.5)

    def call():
        with pytest.raises(RPCTimeoutError):
            world.a.request_vote("b", "b:1", VOTE, 2.0)

    world.a.process.spawn("caller", call).join()

    assert world.scheduler.now == pytest.approx(1004.0, abs=0.1)


@in_world
def test_lag_delays_only_messages_to_the_lagging_server(world):
    world.network.links.lag["a:1"] = 1.0
    world.a.request_vote("b", "b:1", VOTE, 2.0)

    assert 1001.0 < world.scheduler.now < 1001.5


@in_world
def test_entries_vanish_where_large_messages_do_and_the_rest_passes(world):
    world.network.links.dropping_large["a:1"] = None
    assert world.a.append_entries("b", "b:1", HEARTBEAT, 1.0).success
    with pytest.raises(RPCTimeoutError):
        world.a.append_entries("b", "b:1", appending(1, 1), 1.0)


@in_world
def test_a_slow_way_carries_one_message_behind_the_other(world):
    world.network.links.rates["a:1"] = 1000.0
    pipeline = world.a.append_entries_pipeline("b", "b:1")
    pipeline.append_entries(appending(1, 20))
    began = world.scheduler.now
    world.a.append_entries("b", "b:1", HEARTBEAT, 10.0)

    assert world.scheduler.now - began > 0.4


@in_world
def test_a_closed_way_back_loses_the_answer_alone(world):
    world.network.block_link("b:1", "a:1")
    with pytest.raises(RPCTimeoutError):
        world.a.request_vote("b", "b:1", VOTE, 2.0)
    world.network.heal()

    assert world.a.request_vote("b", "b:1", VOTE, 2.0).granted
    assert len(world.requests) == 2


@in_world
def test_a_repeated_request_arrives_twice_and_is_answered_once(world):
    world.network.duplication = 1.0
    answer = world.a.request_vote("b", "b:1", VOTE)
    world.scheduler.sleep(5.0)

    assert (answer.granted, world.requests) == (True, [VOTE, VOTE])


@in_world
def test_forwarded_commands_arrive_once(world):
    """If a leader refuses them, or nobody answers, their sender says that they have no effect."""
    world.network.duplication = 1.0
    request = ForwardRequest(A, ((b"once/a/1/1/", b"x"),))
    answer = world.a.forward("b", "b:1", request, 1.0)
    world.scheduler.sleep(5.0)

    assert (answer.reason, len(world.requests)) == ("b does not lead", 1)


@in_world
def test_a_server_that_takes_nothing_in_yet_answers_with_an_error(world):
    SimTransport(world.network, SimRuntime(world.scheduler, "c"), "c:1")
    for _ in range(CONSUMER_QUEUE_SIZE + 1):
        with pytest.raises(RPCTimeoutError):
            world.a.request_vote("c", "c:1", VOTE, 0.01)
    world.scheduler.sleep(20.0)


@in_world
def test_heartbeats_go_to_their_handler_on_a_task_of_the_receiver(world):
    seen = []

    def beat(rpc):
        seen.append((rpc.command, world.scheduler.current_task().process.name))
        rpc.respond(AppendEntriesResponse(B, 2, 0, success=True))

    world.b.set_heartbeat_handler(beat)
    world.a.append_entries("b", "b:1", HEARTBEAT)

    assert (seen, world.requests) == ([(HEARTBEAT, "b")], [])


@in_world
def test_another_server_at_the_address_does_not_answer_for_the_wanted_one(world):
    with pytest.raises(WrongServerError):
        world.a.request_vote("c", "b:1", VOTE)
    with pytest.raises(WrongServerError):
        world.a.append_entries_pipeline("c", "b:1")

    assert world.requests == []


@in_world
def test_nobody_answers_for_a_dead_process(world):
    world.b.process.kill()
    with pytest.raises(PeerUnreachableError):
        world.a.request_vote("b", "b:1", VOTE)
    with pytest.raises(PeerUnreachableError):
        world.a.append_entries_pipeline("b", "b:1")


@pytest.mark.parametrize("seed", range(5))
@in_world
def test_a_pipeline_keeps_order(world, seed):
    pipeline = world.a.append_entries_pipeline("b", "b:1")
    for index in range(1, 11):
        pipeline.append_entries(appending(index, index))
    answers = [pipeline.receive(5.0).last_log for _ in range(10)]
    pipeline.close()

    assert answers == list(range(1, 11))


def test_across_a_bridge_two_sides_hear_the_middle_but_not_each_other():
    network = SimNetwork(Scheduler(1), Invariants())

    network.bridge("m", ["a", "m"], ["b", "c"])

    def hears(source, target):
        return network.is_open(source, target)

    assert not any(hears("a", right) or hears(right, "a") for right in "bc")
    assert all(hears("m", side) and hears(side, "m") for side in "abc")
    assert hears("b", "c")


@in_world
def test_nothing_follows_on_a_pipeline_behind_what_was_lost(world):
    pipeline = world.a.append_entries_pipeline("b", "b:1")
    world.network.block_link("a:1", "b:1")
    pipeline.append_entries(appending(1, 1))
    world.network.heal()
    pipeline.append_entries(appending(2, 2))
    with pytest.raises(ConnectionLostError):
        pipeline.receive(5.0)
    pipeline.close()
    with pytest.raises(TransportError):
        pipeline.append_entries(appending(3, 3))

    assert world.requests == []


SNAPSHOT = bytes(range(256)) * 20


def install_snapshot(world):
    request = InstallSnapshotRequest(A, 2, 9, 2, size=len(SNAPSHOT))
    return world.a.install_snapshot("b", "b:1", request, io.BytesIO(SNAPSHOT))


@pytest.mark.parametrize(
    ("slowness", "mended_after", "earliest", "latest"),
    [
        pytest.param(1.0, 9.0, 0.02, 1.0, id="in pieces"),
        pytest.param(50.0, 9.0, 1.0, 9.0, id="as long as a large one"),
        pytest.param(1000.0, 1.0, 1.0, 1.5, id="fast from when its way is"),
    ],
)
@in_world
def test_a_snapshot_takes_its_time(world, slowness, mended_after, earliest, latest):
    network, scheduler = world.network, world.scheduler
    network.snapshot_slowness = slowness
    scheduler.call_later(mended_after, lambda: setattr(network, "snapshot_slowness", 1.0))

    assert install_snapshot(world).success
    assert world.snapshot == SNAPSHOT
    assert earliest < scheduler.now - 1000.0 < latest


@in_world
def test_a_repeated_snapshot_arrives_twice_and_whole(world):
    world.network.duplication = 1.0
    install_snapshot(world)
    world.scheduler.sleep(5.0)

    assert len(world.requests) == 2
    assert sorted(world.snapshot) == sorted(SNAPSHOT * 2)


@pytest.mark.parametrize(("is_cut", "earliest"), [(False, 0.1), (True, 1.5)])
@in_world
def test_the_reader_of_an_abandoned_snapshot_fails_once_the_link_is_up(world, is_cut, earliest):
    scheduler, request = world.scheduler, InstallSnapshotRequest(A, 2, 9, 2, size=1000)
    noticed = []

    def read(rpc):
        try:
            while rpc.reader.read(100):
                pass
        except ConnectionLostError:
            noticed.append(scheduler.now)

    world.b.deliver_to(read)
    if is_cut:
        scheduler.call_later(0.05, lambda: world.network.block_link("a:1", "b:1"))
        scheduler.call_later(1.5, world.network.heal)
    began = scheduler.now
    with pytest.raises(RPCTimeoutError):  # the file ends before its size
        world.a.install_snapshot("b", "b:1", request, io.BytesIO(b"x"), timeout=0.1)
    scheduler.sleep(10.0)

    assert earliest < noticed[0] - began < earliest + 0.5


@in_world
def test_closing_fails_the_calls_under_way_and_those_that_follow(world):
    world.scheduler.call_later(1.0, world.a.close)
    world.network.loss = 1.0
    with pytest.raises(TransportShutdownError):
        world.a.request_vote("b", "b:1", VOTE, 60.0)
    with pytest.raises(TransportShutdownError):
        world.a.request_vote("b", "b:1", VOTE)

    assert world.scheduler.now == pytest.approx(1001.0, abs=0.1)


# ---- disk ----


def on_disk(target, seed=1, kind=SimReplacingStore):
    """Run `target(scheduler, disk, process, store)` and return what it returns."""
    scheduler = Scheduler(seed)
    found = []

    def run():
        disk, process = SimDisk(scheduler, "n1", Invariants()), SimRuntime(scheduler, "n1")
        found.append(target(scheduler, disk, process, kind(disk, process)))

    scheduler.run(run)
    return found[0]


def test_a_write_takes_time_and_is_read_afterwards():
    def run(scheduler, disk, process, store):
        store.store_logs(entries(1, 5))
        store.replace_suffix(4, entries(4, 4, term=2))
        store.delete_range(1, 2)
        store.set(b"k", b"v")
        store.set_uint64(b"n", 7)
        with pytest.raises(LogNotFoundError):
            store.get_log(5)
        assert scheduler.now > 1000.0
        found = store.get_range(3, 9, 1 << 20)
        numbers = (store.first_index(), store.last_index(), store.get(b"k"), store.get_uint64(b"n"))
        return [(log.index, log.term) for log in found], numbers

    assert on_disk(run) == ([(3, 1), (4, 2)], (3, 4, b"v", 7))


def test_only_one_kind_truncates_and_appends_at_once():
    assert isinstance(SimReplacingStore(None, None), SuffixReplacingLogStore)
    assert not isinstance(SimStore(None, None), SuffixReplacingLogStore)
    assert isinstance(SimStore(None, None), RangeLogStore)


def after_a_crash(first, write, seed, kind):
    """Crash while `write(store)` is under way, behind `first(store)`; return what is left."""

    def run(scheduler, disk, process, store):
        first(store)
        process.spawn("writer", lambda: write(store))
        scheduler.sleep(0.0001)
        process.kill()
        disk.crash()
        scheduler.sleep(1.0)
        return [(log.index, log.term) for log in disk.content.logs.values()]

    return on_disk(run, seed, kind)


def test_a_crash_may_tear_a_batch_where_there_are_no_transactions():
    found = {
        kind: {
            tuple(after_a_crash(lambda _: None, lambda s: s.store_logs(entries(1, 3)), seed, kind))
            for seed in range(60)
        }
        for kind in (SimStore, SimReplacingStore)
    }

    whole = ((1, 1), (2, 1), (3, 1))
    assert found[SimReplacingStore] == {(), whole}
    assert found[SimStore] == {(), whole[:1], whole[:2], whole}


def test_a_spoiled_entry_is_there_and_its_checksum_tells():
    def run(scheduler, disk, process, store):
        store.store_logs(entries(1, 2))
        disk.corrupt_entry(2)
        return store.last_index(), [store.get_log(index).is_intact() for index in (1, 2)]

    assert on_disk(run) == (2, [True, False])


def test_an_entry_deleted_with_a_corrupt_one_counts_as_formerly_durable():
    """A leader may hear of it late, and rightly count it: its owner waits until it has it again."""

    def run(scheduler, disk, process, store):
        store.store_logs(entries(1, 1))
        disk.corrupt_entry(1)
        store.store_logs(entries(2, 2))
        store.delete_range(1, 2)
        return disk.has_durably(2, 1), disk.had_durably(2, 1)

    assert on_disk(run) == (False, True)


def test_a_full_disk_says_so_and_goes_on():
    def run(scheduler, disk, process, store):
        was_full, disk.is_full = store.is_full(), True
        store.store_logs(entries(1, 1))
        return was_full, store.is_full(), store.last_index()

    assert isinstance(SimStore(None, None), ReservingStore)
    assert on_disk(run) == (False, True, 1)


def test_a_crash_keeps_or_loses_the_transaction_under_way_and_nothing_else():
    def run(scheduler, disk, process, store):
        def write():
            store.store_logs(entries(1, 2))
            store.replace_suffix(2, entries(2, 4, term=2))

        process.spawn("writer", write)
        while not disk.content.logs:
            scheduler.sleep(0.0001)
        process.kill()
        disk.crash()
        scheduler.sleep(1.0)
        return [(log.index, log.term) for log in disk.content.logs.values()]

    before, after = [(1, 1), (2, 1)], [(1, 1), (2, 2), (3, 2), (4, 2)]
    found = [on_disk(run, seed) for seed in range(30)]
    assert before in found
    assert after in found
    assert [content for content in found if content not in (before, after)] == []


def test_a_failing_disk_says_so_and_may_have_written():
    def run(scheduler, disk, process, store):
        disk.failures = 1
        with pytest.raises(OSError, match="simulated disk error"):
            store.store_logs(entries(1, 1))
        is_there = store.last_index() == 1
        store.store_logs(entries(1, 1))
        return is_there

    assert {on_disk(run, seed) for seed in range(10)} == {True, False}


def test_only_a_closed_snapshot_is_there_and_the_newest_two_are_kept():
    def run(scheduler, disk, process, store):
        snapshots = SimSnapshotStore(disk, process)
        for index in (1, 2, 3):
            sink = snapshots.create(1, index, 1, EMPTY_CONFIGURATION, 0)
            sink.write(b"%d" % index)
            sink.close()
        snapshots.create(1, 4, 1, EMPTY_CONFIGURATION, 0).write(b"never closed")
        metas = snapshots.list()
        return [meta.index for meta in metas], snapshots.open(metas[0].id)[1].read()

    assert on_disk(run) == ([3, 2], b"3")


def test_a_log_with_a_hole_or_another_past_is_found_when_a_node_starts():
    invariants = Invariants()
    disk = SimDisk(Scheduler(1), "n1", invariants)

    disk.report_stored(entries(1, 4))
    disk.content.logs = {log.index: log for log in entries(1, 4)}
    disk.check()
    assert invariants.violations == []

    disk.content.logs[2] = entries(2, 2, term=3)[0]
    disk.check()
    del disk.content.logs[2]
    disk.check()

    assert "follows one of term 3, elsewhere one of term 1" in invariants.violations[0]
    assert invariants.violations[-1] == "n1 has a hole in its log"


@in_world
def test_an_acknowledgement_of_what_is_not_on_disk_is_found(world):
    world.network.witness.has_durably = lambda *entry: entry == ("b", 7, 2)
    for request in (
        appending(1, 3),
        AppendEntriesRequest(A, 2, 5, 1),
        AppendEntriesRequest(A, 2, 7, 2),
    ):
        world.a.append_entries("b", "b:1", request)

    assert world.network.invariants.violations == [
        "b acknowledged entry 3, not on its disk",
        "b acknowledged entry 5, not on its disk",
    ]


@in_world
def test_following_a_leader_without_a_durable_term_is_a_violation(world):
    world.network.witness.has_term = lambda server, term: (server, term) != ("b", 2)
    world.a.append_entries("b", "b:1", HEARTBEAT)
    world.a.append_entries("b", "b:1", replace(HEARTBEAT, term=1))

    assert world.network.invariants.violations == ["b follows a leader of term 2, not on its disk"]


@in_world
def test_acknowledging_entries_without_a_durable_cluster_id_is_a_violation(world):
    world.network.witness.has_cluster_id = lambda server: server != "b"
    world.a.append_entries("b", "b:1", HEARTBEAT)
    world.a.append_entries("b", "b:1", appending(1, 3))

    assert world.network.invariants.violations == ["identity: b has no cluster id on its disk"]


@in_world
def test_wrong_members_are_found_where_entries_or_a_snapshot_are_accepted(world):
    world.network.witness.configuration_error = lambda _, index: f"has {index}"
    world.a.append_entries("b", "b:1", appending(1, 3))
    snapshot = InstallSnapshotRequest(A, 2, 9, 2, configuration_index=7)
    world.a.install_snapshot("b", "b:1", snapshot, io.BytesIO())

    assert world.network.invariants.violations == ["membership: b has 0", "membership: b has 7"]


def test_an_answer_for_another_server_is_found():
    network = SimNetwork(Scheduler(1), Invariants())
    answer = AppendEntriesResponse(B, 2, 0, success=True)

    network.pack_response("b", "b", HEARTBEAT, answer, None)
    network.pack_response("b", "c", HEARTBEAT, None, WrongServerError("c was meant"))
    assert network.invariants.violations == []
    network.pack_response("b", "c", HEARTBEAT, answer, None)

    assert network.invariants.violations == ["identity: b answered a request meant for c"]


def test_a_vote_that_is_taken_back_is_found():
    def run(scheduler, disk, process, store):
        store.set(b"HardState", encode_hard_state(3, "n2", "n2:1"))
        store.set(b"other", b"x")
        store.set(b"HardState", encode_hard_state(3, "", ""))
        return disk.invariants.violations

    assert on_disk(run) == ["vote: n1 voted for n2 in term 3, and now its record says nobody"]


def test_an_old_suffix_that_is_left_behind_new_entries_is_found():
    def run(scheduler, disk, process, store):
        store.store_logs(entries(1, 5))
        store.store_logs(entries(2, 3, term=2))
        return disk.invariants.violations

    (found,) = on_disk(run)

    assert found.startswith("log matching: at n1 entry 4 of term 1 follows one of term 2")
