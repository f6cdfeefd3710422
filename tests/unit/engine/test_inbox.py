"""Test the main thread's inbox, including the priority order of its messages."""

from collections import deque

import pytest

from raft.consensus.backpressure import ByteBudget
from raft.consensus.inbox import Inbox
from raft.consensus.inbox_messages import (
    Apply,
    CommitAdvanced,
    NewerTermSeen,
    TransferLeadership,
    VerifyLeader,
)
from raft.errors import EnqueueTimeoutError, NotLeaderError, ShutdownNotAppliedError
from raft.futures import Future, IndexFuture
from raft.messages import TimeoutNowRequest
from raft.runtime import THREADS, Deadline
from raft.testing.script import Asked, header
from raft.types import LogType


@pytest.fixture
def inbox(runtime):
    return Inbox(runtime, client_limit=3)


def command(data=b"x"):
    return Apply(LogType.COMMAND, data, b"", IndexFuture())


def verify():
    return VerifyLeader(Future())


def request():
    return Asked(TimeoutNowRequest(header("n2")))


def submit(runtime, inbox, message, timeout=None):
    inbox.submit(message, Deadline(runtime, timeout))
    return message


def take_all(inbox, until):
    taken = []
    while (message := inbox.take(until)) is not None:
        taken.append(message)
    return taken


def test_control_comes_before_peers_and_clients(runtime, inbox):
    client = submit(runtime, inbox, command())
    rpc = request().rpc
    inbox.deliver(rpc)
    inbox.post(CommitAdvanced(1))
    inbox.post(NewerTermSeen(1, 2))

    taken = [inbox.take(None) for _ in range(4)]

    assert taken[:2] == [CommitAdvanced(1), NewerTermSeen(1, 2)]
    assert taken[2:] == [rpc, client]


def test_control_comes_before_an_expired_deadline_and_that_before_peers_and_clients(runtime, inbox):
    submit(runtime, inbox, command())
    inbox.deliver(request().rpc)
    inbox.post(CommitAdvanced(1))

    assert [inbox.take(runtime.now) for _ in range(2)] == [CommitAdvanced(1), None]


def test_peers_and_clients_are_heard_in_turn(runtime, inbox):
    clients = [submit(runtime, inbox, command()) for _ in range(3)]
    rpcs = [request().rpc for _ in range(3)]
    for rpc in rpcs:
        inbox.deliver(rpc)

    taken = take_all(inbox, runtime.now + 1.0)

    assert taken == [rpcs[0], clients[0], rpcs[1], clients[1], rpcs[2], clients[2]]


def test_either_lane_is_heard_alone_when_the_other_is_empty(runtime, inbox):
    rpcs = [request().rpc for _ in range(3)]
    for rpc in rpcs:
        inbox.deliver(rpc)

    assert take_all(inbox, runtime.now + 1.0) == rpcs


def test_waiting_ends_with_the_deadline(runtime, inbox):
    began = runtime.now

    assert inbox.take(began + 2.0) is None

    assert runtime.now == began + 2.0


def test_news_wakes_the_main_thread(runtime, inbox):
    taken = []
    runtime.spawn("main", lambda: taken.append(inbox.take(None)))
    runtime.run()

    inbox.post(CommitAdvanced(1))
    runtime.run()

    assert taken == [CommitAdvanced(1)]


def test_a_poke_makes_one_take_return(runtime, inbox):
    inbox.post(CommitAdvanced(1))

    inbox.poke()

    assert inbox.take(None) is None
    assert inbox.take(None) == CommitAdvanced(1)


def test_waiting_for_the_disk_hears_clients_only(runtime, inbox):
    inbox.post(CommitAdvanced(1))
    inbox.deliver(request().rpc)
    client = submit(runtime, inbox, command())

    assert inbox.take(None, only_clients=True) is client
    assert inbox.take(runtime.now + 1.0, only_clients=True) is None
    assert inbox.take(None) == CommitAdvanced(1)


def test_a_request_put_back_is_heard_first(runtime, inbox):
    first, second = request().rpc, request().rpc
    client = submit(runtime, inbox, command())
    inbox.deliver(first)
    inbox.deliver(second)
    assert inbox.take(None) is first

    inbox.put_back(first)

    assert [inbox.take(None) for _ in range(3)] == [first, client, second]


# ---- room ----


def test_a_client_without_room_waits_until_its_deadline(runtime, inbox):
    for _ in range(3):
        submit(runtime, inbox, command())
    began = runtime.now

    with pytest.raises(EnqueueTimeoutError):
        submit(runtime, inbox, command(), timeout=0.5)

    assert runtime.now == began + 0.5


def test_a_ticket_that_timed_out_is_never_heard(runtime, inbox):
    heard = [submit(runtime, inbox, command(b"in time")) for _ in range(3)]
    with pytest.raises(EnqueueTimeoutError):
        submit(runtime, inbox, command(b"too late"), timeout=0.5)

    assert take_all(inbox, runtime.now + 1.0) == heard


def test_a_transfer_of_leadership_needs_no_room(runtime, inbox):
    commands = [submit(runtime, inbox, command()) for _ in range(3)]

    transfer = submit(runtime, inbox, TransferLeadership("", "", Future()), timeout=0.0)

    assert take_all(inbox, runtime.now + 1.0) == [*commands, transfer]


def test_a_client_gets_the_room_that_the_main_thread_makes(runtime, inbox):
    for _ in range(3):
        submit(runtime, inbox, command())
    late, done = command(b"late"), []
    runtime.spawn("client", lambda: done.append(submit(runtime, inbox, late)))
    runtime.run()
    assert done == []

    inbox.take(None)
    runtime.run()

    assert done == [late]
    assert take_all(inbox, runtime.now + 1.0)[-1] is late


def test_group_commit_makes_room_as_well(runtime, inbox):
    for _ in range(3):
        submit(runtime, inbox, command())
    done = []
    for _ in range(3):
        runtime.spawn("client", lambda: done.append(submit(runtime, inbox, command())))
    runtime.run()

    inbox.take_applies(3, 1000)
    runtime.run()

    assert len(done) == 3


def test_peers_and_the_node_itself_never_wait_for_room(runtime, inbox):
    for _ in range(100):
        inbox.post(CommitAdvanced(1))
        inbox.deliver(request().rpc)

    assert len(take_all(inbox, runtime.now + 1.0)) == 200


# ---- group commit ----


def test_the_applies_in_front_are_taken_together(runtime, inbox):
    applies = [submit(runtime, inbox, command()) for _ in range(3)]

    assert inbox.take_applies(2, 1000) == applies[:2]
    assert inbox.take_applies(2, 1000) == applies[2:]
    assert inbox.take_applies(2, 1000) == []


def test_another_message_type_ends_a_batch_of_applies(runtime, inbox):
    first, other, second = (
        submit(runtime, inbox, command()),
        submit(runtime, inbox, verify()),
        submit(runtime, inbox, command()),
    )

    assert inbox.take_applies(9, 1000) == [first]
    assert inbox.take(None) is other
    assert inbox.take_applies(9, 1000) == [second]


def test_a_group_ends_when_it_has_enough_bytes(runtime, inbox):
    applies = [submit(runtime, inbox, command(b"x" * 10)) for _ in range(3)]

    assert inbox.take_applies(9, 15) == applies[:2]
    assert inbox.take_applies(9, 0) == []


# ---- closing ----


def test_a_closed_inbox_refuses_clients_and_peers(runtime, inbox):
    inbox.close()
    asked = request()

    with pytest.raises(ShutdownNotAppliedError):
        submit(runtime, inbox, command())
    inbox.deliver(asked.rpc)

    assert isinstance(asked.error, ShutdownNotAppliedError)


def test_closing_wakes_the_main_thread_and_whoever_waits_for_room(runtime, inbox):
    for _ in range(3):
        submit(runtime, inbox, command())
    seen = []

    def client():
        try:
            submit(runtime, inbox, command())
        except ShutdownNotAppliedError:
            seen.append("refused")

    runtime.spawn("client", client)
    runtime.spawn("main", lambda: seen.append(inbox.take(None, only_clients=True)))
    runtime.run()
    seen.clear()
    runtime.spawn("client", client)
    runtime.run()

    inbox.close()
    runtime.run()

    assert seen == ["refused"]
    assert inbox.take(None) is None


def test_a_request_that_is_queued_just_after_the_shutdown_drained_the_inbox_fails(runtime, inbox):
    class InterruptedQueue(deque):
        def append(self, message):
            inbox.close()  # as another thread may, after `submit` has found the inbox open
            inbox.drain()
            super().append(message)

    inbox._clients = InterruptedQueue()

    late = submit(runtime, inbox, command())

    assert late.future.done()
    assert isinstance(late.future.error(0), ShutdownNotAppliedError)


def test_draining_hands_out_everything_once(runtime, inbox):
    client, asked = submit(runtime, inbox, command()), request()
    inbox.deliver(asked.rpc)
    inbox.post(CommitAdvanced(1))
    inbox.close()

    assert inbox.drain() == [client, asked.rpc, CommitAdvanced(1)]
    assert inbox.drain() == []


# ---- bytes ----


def test_a_budget_lets_in_as_much_as_fits(runtime):
    budget = ByteBudget(runtime, 10)

    assert budget.acquire(6, Deadline(runtime, 0.0))
    assert budget.acquire(4, Deadline(runtime, 0.0))
    assert not budget.acquire(1, Deadline(runtime, 0.5))


def test_a_budget_is_exact_while_changes_wait_to_be_counted():
    budget, now = ByteBudget(THREADS, 100), Deadline(THREADS, 0.0)

    assert all(budget.acquire(1, now) for _ in range(100))
    assert not budget.acquire(1, now)
    for _ in range(50):
        budget.release(1)

    assert [budget.acquire(1, now) for _ in range(51)] == [True] * 50 + [False]


def test_a_budget_may_change_while_its_changes_are_summed():
    budget, now = ByteBudget(THREADS, 100), Deadline(THREADS, 0.0)

    class InterruptingSize(int):
        def __radd__(self, total):
            budget.release(1)  # as another thread does without the GIL
            return total + int(self)

    assert budget.acquire(60, now)
    budget._changes.items.extend([InterruptingSize(1), 1])

    assert budget.acquire(1, now)


def test_a_lone_command_always_finds_room(runtime):
    assert ByteBudget(runtime, 10).acquire(11, Deadline(runtime, 0.0))


@pytest.mark.parametrize("give_back", [lambda b: b.release(10), lambda b: b.close()])
def test_bytes_given_back_let_the_next_ones_in(runtime, give_back):
    """Several small commands fit where a large one was. A closed budget lets everybody through."""
    budget, done = ByteBudget(runtime, 10), []
    budget.acquire(10, Deadline(runtime, 0.0))
    for _ in range(3):
        runtime.spawn("client", lambda: done.append(budget.acquire(3, Deadline(runtime, None))))
    runtime.run()
    assert done == []

    give_back(budget)
    runtime.run()

    assert done == [True, True, True]


def test_bytes_given_back_while_another_thread_counts_let_the_next_one_in(runtime):
    """A signal handler may have interrupted that one, and wait for room."""
    budget, done = ByteBudget(runtime, 10), []
    budget.acquire(10, Deadline(runtime, 0.0))
    runtime.spawn("client", lambda: done.append(budget.acquire(5, Deadline(runtime, None))))
    runtime.run()
    assert budget._changes._lock.acquire(False)  # another thread is counting

    budget.release(10)
    runtime.run()

    assert done == [True]


@pytest.mark.parametrize("answer", ["succeed", "fail"])
def test_an_answer_gives_the_bytes_back_once(runtime, answer):
    budget = ByteBudget(runtime, 10)
    apply = command(b"x" * 10)
    budget.acquire(apply.size(), Deadline(runtime, 0.0), apply)

    if answer == "succeed":
        apply.succeed(1)
    else:
        apply.fail(NotLeaderError())
    apply.succeed(2)
    apply.fail(NotLeaderError())

    assert budget.acquire(10, Deadline(runtime, 0.0))
    assert not budget.acquire(1, Deadline(runtime, 0.0))
