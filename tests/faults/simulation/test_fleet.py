"""Test what non-voters cost their leader, and what their callers get.

These are the rules "batches for non-voters" and "silence across terms" of docs/design-rules.md.
"""

import pytest

from benchmarks.fleet.simulated import LINK_DELAY, Fleet, Total
from raft.futures import Future
from raft.messages import InstallSnapshotRequest
from raft.service.dead_servers import remove_dead_server
from raft.sessions import ExactlyOnce

ROUND_TRIP = 2 * LINK_DELAY
SMALL, FLEET = 6, 7  # servers; the non-voters of the larger cluster get their entries in batches


def play(story, size=FLEET, *arguments, **settings):
    def grow_and_play(fleet):
        fleet.grow(size)
        return story(fleet)

    return Fleet(*arguments, **settings).run(grow_and_play)


def messages_to(fleet, name, action):
    """Return how many messages the leader sends to a server during `action`."""
    link = fleet.leader, name
    before = fleet.network.sent[link]
    action()
    return fleet.network.sent[link] - before


def write(fleet, count=1):
    for _ in range(count):
        fleet.on(fleet.leader, lambda node: node.call(b"x"))


# ---- requests ----


@pytest.mark.parametrize("method", ["call", "query"])
def test_a_request_sends_nothing_to_a_nonvoter_without_callers(method):
    def story(fleet):
        def send_requests():
            for _ in range(50):
                fleet.on(fleet.leader, lambda node: getattr(node, method)(b"x"))

        assert messages_to(fleet, fleet.nonvoters[0], send_requests) <= 2

    play(story)


def test_a_few_nonvoters_get_each_entry_at_once():
    def story(fleet):
        for _ in range(5):
            write(fleet)
            fleet.scheduler.sleep(2 * ROUND_TRIP)
            assert len({node.last_index() for node in fleet.nodes.values()}) == 1

    play(story, SMALL)


def test_an_idle_nonvoter_gets_at_most_four_messages_a_second():
    def story(fleet):
        assert messages_to(fleet, fleet.nonvoters[0], lambda: fleet.scheduler.sleep(20)) <= 80

    play(story)


@pytest.mark.parametrize("idle_seconds", [0.0, 0.07, 5.0])
@pytest.mark.full(keep=1)
def test_a_nonvoter_applies_a_write_within_a_quarter_of_a_second(idle_seconds):
    def story(fleet):
        node = fleet.nodes[fleet.nonvoters[0]]
        for _ in range(5):
            fleet.scheduler.sleep(idle_seconds)
            write(fleet)
            index = fleet.nodes[fleet.leader].last_index()
            fleet.wait_until(lambda index=index: node.applied_index() >= index, 0.24)

    play(story)


@pytest.mark.parametrize("method", ["call", "query"])
def test_a_request_on_a_nonvoter_waits_for_no_batch(method):
    def story(fleet):
        for _ in range(5):
            fleet.scheduler.sleep(0.13)
            write(fleet, 3)
            began = fleet.scheduler.now
            fleet.on(fleet.nonvoters[0], lambda node: getattr(node, method)(b"x"))
            assert fleet.scheduler.now - began < 0.02

    play(story)


def test_a_watch_on_a_nonvoter_waits_for_no_batch():
    def story(fleet):
        name = fleet.nonvoters[0]
        watch = fleet.on(name, lambda node: node.watch(b"total"))
        for _ in range(5):
            before = fleet.on(name, lambda _: watch.get())
            fleet.scheduler.sleep(1.3)
            write(fleet)
            fleet.scheduler.sleep(0.02)
            assert fleet.on(name, lambda _: watch.get()) == before + 1

    play(story)


class Waited(Total):
    """Answers a query with the next command, as `raft.shared` does for the waiter of a lock."""

    def __init__(self):
        self.waiters = []

    def query(self, question):
        self.waiters.append(Future())
        return self.waiters[-1]

    def apply(self, log):
        while self.waiters:
            self.waiters.pop().respond(None)
        return super().apply(log)


@pytest.mark.parametrize("waited_seconds", [0.01, 9.0])
@pytest.mark.parametrize("is_transferred", [False, True])
@pytest.mark.full(keep=1)
def test_a_long_poll_on_a_nonvoter_waits_for_no_batch(waited_seconds, is_transferred):
    def story(fleet):
        name = fleet.nonvoters[0]
        poll = fleet.processes[name].spawn(
            "poll", lambda: fleet.nodes[name].query(b"", 60, is_consistent=False)
        )
        fleet.scheduler.sleep(waited_seconds)
        if is_transferred:
            fleet.on(fleet.leader, lambda node: node.leadership_transfer().result())
            fleet.scheduler.sleep(0.5)

        fleet.on(fleet.leader, lambda node: node.apply(b"release").result())

        poll.join(10 * ROUND_TRIP)
        assert not poll.is_alive()

    play(story, FLEET, lambda: ExactlyOnce(Waited()))


def test_a_promoted_server_gets_entries_at_once():
    def story(fleet):
        name = fleet.nonvoters[0]
        fleet.on(fleet.leader, lambda node: node.add_voter(name, name).result())

        assert messages_to(fleet, name, lambda: write(fleet, 20)) >= 20

    play(story)


# ---- a clean stop ----


def slow_down(fleet, name, seconds):
    """Make each write to a server's log take `seconds`."""
    store, _ = fleet._disks[name]
    store_logs = store.store_logs
    store.store_logs = lambda logs: (fleet.scheduler.sleep(seconds), store_logs(logs))


def seconds_to_stop(fleet, names, *, transfer):
    began = fleet.scheduler.now
    stops = [fleet.on(each, lambda node: node.shutdown(transfer=transfer)) for each in names]
    fleet.wait_until(lambda: all(each.done() for each in stops))
    return fleet.scheduler.now - began


@pytest.mark.parametrize("size", [SMALL, FLEET])
@pytest.mark.parametrize("transfer", [False, True])
@pytest.mark.parametrize("order", ["together", "leader first", "leader last"])
@pytest.mark.full(keep=2)
def test_a_stop_of_all_voters_leaves_the_nonvoters_with_the_last_write(size, transfer, order):
    def story(fleet):
        voters = [fleet.leader, *fleet.followers]
        slow_down(fleet, fleet.nonvoters[0], 0.2)
        write(fleet, 20)
        index = fleet.nodes[fleet.leader].last_index()

        if order == "together":
            seconds_to_stop(fleet, voters, transfer=transfer)
        else:
            for name in voters if order == "leader first" else reversed(voters):
                seconds_to_stop(fleet, [name], transfer=transfer)

        nodes = [fleet.nodes[each] for each in fleet.nonvoters]
        fleet.wait_until(lambda: all(each.applied_index() >= index for each in nodes), 0.1)

    play(story, size, max_append_entries=4)


def test_a_stop_does_not_wait_for_a_dead_nonvoter():
    def story(fleet):
        fleet.processes[fleet.nonvoters[0]].pause()
        fleet.scheduler.sleep(2)
        write(fleet)

        assert seconds_to_stop(fleet, [fleet.leader], transfer=False) < 0.05

    play(story)


def test_a_stalled_nonvoter_keeps_no_stop_from_ending_in_time(caplog):
    def story(fleet):
        slow_down(fleet, fleet.nonvoters[0], 60)
        write(fleet)

        assert seconds_to_stop(fleet, [fleet.leader, *fleet.followers], transfer=False) < 2

    play(story, shutdown_timeout=2.0)
    assert "stopping although non-voters lack entries peers=web-003" in caplog.text


def test_a_stopping_leader_serves_while_it_waits_for_a_stalled_nonvoter():
    def story(fleet):
        writer = fleet.followers[0]
        slow_down(fleet, fleet.nonvoters[0], 60)
        write(fleet)

        stop = fleet.on(fleet.leader, lambda node: node.shutdown(transfer=True))

        for _ in range(39):
            assert fleet.on(writer, lambda node: node.call(b"x", 0.05))
            fleet.scheduler.sleep(0.1)
        assert stop.done()

    play(story, shutdown_timeout=4.0)


# ---- snapshots ----


def test_nonvoters_do_not_prolong_a_switch():
    def pause(size):
        return play(lambda fleet: fleet.switch_pause("new"), size, release="old")

    assert pause(12) < 1.5 * pause(3)


def test_nonvoters_serve_their_callers_until_they_have_the_new_state():
    def story(fleet):
        fleet.switch_pause("new")
        waiting = [each for each in fleet.nonvoters if not fleet.is_active(each, "new")]
        total = fleet.on(waiting[-1], lambda node: node.call(b"x", 0.2))

        fleet.wait_until(lambda: all(fleet.is_active(each, "new") for each in fleet.nonvoters), 3)
        assert {fleet.on(each, lambda node: node.query(b"")) for each in waiting} == {total}

    play(story, 12, release="old")


def test_a_crowd_of_joiners_gets_two_snapshots_at_a_time_and_causes_no_election():
    def story(fleet):
        leader, most = fleet.nodes[fleet.leader], 0
        write(fleet, 5)
        fleet.on(fleet.leader, lambda node: node.snapshot().result())
        term, names = leader.current_term(), [f"new-{number}" for number in range(10)]
        for name in names:
            fleet.start(name)
            fleet.on(fleet.leader, lambda node, name=name: node.add_nonvoter(name, name).result())

        def have_joined():
            nonlocal most
            most = max(most, sum(each.activity.startswith("snapshot") for each in leader.peers()))
            return all(fleet.nodes[each].applied_index() == leader.last_index() for each in names)

        fleet.wait_until(have_joined, 1.5)
        assert (most, leader.current_term()) == (2, term)

    play(story, 3, trailing_logs=0)


def test_a_voter_gets_its_snapshot_before_the_nonvoters_that_wait():
    def story(fleet):
        voter, installs = fleet.followers[-1], []
        for name in (*fleet.nonvoters, voter):
            fleet.stop(name)
        write(fleet, 5)
        fleet.scheduler.sleep(2.0)
        fleet.on(fleet.leader, lambda node: node.snapshot().result())
        fleet.network.on_request = lambda i: installs.append(type(i) is InstallSnapshotRequest)
        for name in fleet.nonvoters:
            fleet.start(name)
        fleet.wait_until(lambda: any(installs))
        fleet.start(voter)

        index = fleet.nodes[fleet.leader].last_index()
        fleet.wait_until(lambda: fleet.nodes[voter].applied_index() == index)
        assert sum(fleet.nodes[each].applied_index() == index for each in fleet.nonvoters) <= 4

    play(story, 13, trailing_logs=0)


# ---- dead servers ----


def silence_of(fleet, name):
    return next(i.last_contact for i in fleet.nodes[fleet.leader].peers() if i.id == name)


def test_a_nonvoter_serves_its_first_call_at_once_after_a_long_absence():
    def story(fleet):
        name = fleet.nonvoters[0]
        for absence in (35.0, 36.03, 37.07):
            fleet.stop(name)
            write(fleet, 20)
            fleet.scheduler.sleep(absence)

            fleet.start(name)

            assert fleet.on(name, lambda node: node.call(b"x", 0.15))

    play(story)


@pytest.mark.parametrize("dead", [4, 20])
def test_all_dead_nonvoters_together_get_twenty_calls_a_second(dead):
    def story(fleet):
        for name in fleet.nonvoters:
            fleet.stop(name)
        fleet.scheduler.sleep(15)
        write(fleet)

        calls = messages_to(fleet, fleet.nonvoters[0], lambda: fleet.scheduler.sleep(10))

        assert calls <= 10 * 20 / dead + 1

    play(story, 3 + dead)


def test_dead_nonvoters_get_no_snapshot_slot():
    def story(fleet):
        leader = fleet.nodes[fleet.leader]
        for name in fleet.nonvoters:
            fleet.processes[name].pause()
        write(fleet, 5)
        fleet.scheduler.sleep(25)
        fleet.on(fleet.leader, lambda node: node.snapshot().result())
        fleet.on(fleet.leader, lambda _: leader._core.leadership.peers.probe_again())
        fleet.scheduler.sleep(0.5)

        fleet.start("new")
        fleet.on(fleet.leader, lambda node: node.add_nonvoter("new", "new").result())

        fleet.wait_until(lambda: fleet.nodes["new"].applied_index() == leader.last_index(), 0.5)

    play(story, 9, trailing_logs=0)


def test_a_change_of_leader_does_not_reset_the_silence_of_a_dead_server():
    def story(fleet):
        name = fleet.nonvoters[0]
        fleet.stop(name)
        for _ in range(4):
            fleet.scheduler.sleep(10)
            fleet.on(fleet.leader, lambda node: node.leadership_transfer().result())
        fleet.scheduler.sleep(1)

        assert 33 < silence_of(fleet, name) < 42
        assert fleet.on(fleet.leader, lambda node: remove_dead_server(node, 30)) == name

    play(story)


def test_a_server_that_has_answered_begins_its_count_again_under_the_next_leader():
    def story(fleet):
        name = fleet.nonvoters[0]
        fleet.stop(name)
        fleet.scheduler.sleep(20)
        fleet.start(name)
        fleet.scheduler.sleep(5)
        fleet.stop(name)
        fleet.on(fleet.leader, lambda node: node.leadership_transfer().result())
        fleet.scheduler.sleep(2)

        assert silence_of(fleet, name) < 3

    play(story)


def transfer(fleet, name):
    fleet.on(fleet.leader, lambda node: node.leadership_transfer_to_server(name, name).result())
    fleet.scheduler.sleep(0.01)


@pytest.mark.parametrize("running_seconds", [0.8, 1.1, 1.4, 20.0])
@pytest.mark.full(keep=1)
def test_a_silence_that_ends_during_a_change_of_leader_is_forgotten(running_seconds):
    def story(fleet):
        name, (second, third) = fleet.nonvoters[0], fleet.followers
        fleet.stop(name)
        fleet.scheduler.sleep(20)
        fleet.network.block_link(fleet.leader, name)
        fleet.start(name)
        transfer(fleet, second)
        fleet.scheduler.sleep(running_seconds)
        fleet.stop(name)
        transfer(fleet, third)
        fleet.scheduler.sleep(2)

        assert silence_of(fleet, name) < 3

    play(story)


def test_a_pause_of_all_voters_counts_against_no_server():
    def story(fleet):
        name, voters = fleet.nonvoters[0], [fleet.leader, *fleet.followers]
        fleet.stop(name)
        fleet.scheduler.sleep(5)
        for each in voters:
            fleet.processes[each].pause()
        fleet.scheduler.sleep(40)
        for each in voters:
            fleet.processes[each].resume()
        fleet.scheduler.sleep(5)

        assert silence_of(fleet, name) < 12

    play(story)
