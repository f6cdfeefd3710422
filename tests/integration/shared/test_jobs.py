"""Test shared queues, rate limits, and jobs that run on only one of several processes."""

import os
import threading
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from freezegun import freeze_time

from raft.endpoint import Endpoint
from raft.errors import InvalidConfigError, NotAppliedError
from raft.shared import Entry, LeaseLostError, Shared, SharedMachine, Turn
from raft.shared.fsm.commands import DeleteKeys, HitMovingWindow
from raft.shared.jobs import _periods_since
from raft.testing.cluster import Cluster, wait_for

pytestmark = pytest.mark.slow

WAIT_TIMEOUT = 20.0  # seconds


@pytest.fixture
def clock():
    with freeze_time("2040-01-01") as clock:
        yield clock


@pytest.fixture
def shared() -> Iterator[Shared]:
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield Shared(cluster.leader().node, timeout=WAIT_TIMEOUT)


# ---- queues ----


def test_each_item_is_for_one_taker_and_in_order(shared: Shared) -> None:
    mails = shared.queue("mails")
    for number in range(30):
        mails.put({"number": number})
    taken: list[int] = []

    def work() -> None:
        while True:
            try:
                with mails.take(wait=0.1) as mail:
                    taken.append(mail.value["number"])
            except TimeoutError:
                return

    threads = [threading.Thread(target=work) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert sorted(taken) == list(range(30))
    assert len(mails) == 0


def test_an_item_comes_back_after_an_exception_and_after_its_lease(shared: Shared, clock) -> None:
    mails = shared.queue("mails", lease=600)
    mails.put("a")
    mails.put("b")

    for _ in range(2):
        with pytest.raises(ZeroDivisionError), mails.take(wait=0):
            raise ZeroDivisionError
    other = mails.take(wait=0)
    assert other.value == "b"  # one that fails keeps no other waiting
    other.done()
    slow = mails.take(wait=WAIT_TIMEOUT)
    assert (slow.value, slow.tries) == ("a", 3)
    clock.tick(600)
    with mails.take(wait=0) as again:
        assert (again.value, again.tries) == ("a", 4)
        with pytest.raises(LeaseLostError):
            slow.done()


def test_a_waiting_consumer_gets_a_new_item_promptly(shared: Shared, monkeypatch) -> None:
    monkeypatch.setattr("raft.shared.client.connection._ACQUIRE_RETRY_INTERVAL", 3600.0)
    mails = shared.queue("mails")
    threading.Timer(0.2, mails.put, ("a",)).start()

    with mails.take(wait=3600.0) as mail:  # only a notification ends the wait in time
        assert mail.value == "a"


@pytest.mark.parametrize(("end", "left"), [("done", []), ("put_back", ["a"])])
def test_an_item_is_still_held_after_done_was_not_applied(shared, monkeypatch, end, left):
    def refuse(*_):
        raise NotAppliedError("no leader")

    mails = shared.queue("mails", lease=600)
    mails.put("a")
    work = mails.take(0)
    with monkeypatch.context() as patch:
        patch.setattr(shared._parts, "apply", refuse)
        with pytest.raises(NotAppliedError):
            work.done()

    getattr(work, end)()

    assert [mails.take(0).value for _ in range(len(mails))] == left


def test_an_item_that_failed_can_be_discarded_but_only_once(shared):
    mails = shared.queue("mails")
    mails.put("a")
    with pytest.raises(ZeroDivisionError), mails.take(0) as work:
        raise ZeroDivisionError

    work.done()

    assert len(mails) == 0
    with pytest.raises(LeaseLostError):
        work.done()


def test_the_end_of_a_block_does_not_undo_put_back(shared):
    mails = shared.queue("mails")
    mails.put("a")

    with pytest.raises(LeaseLostError), mails.take(0) as work:
        work.put_back(60)

    assert len(mails) == 1


def test_a_forked_child_finishes_only_a_block_that_it_has_entered(shared, monkeypatch):
    mails = shared.queue("mails")
    mails.put("inherited")
    mails.put("passed on")
    inherited, passed_on = mails.take(0).__enter__(), mails.take(0)
    for work in (inherited, passed_on):
        monkeypatch.setattr(work._lease, "_pid", os.getppid())  # as a child sees it

    with pytest.raises(LeaseLostError):
        inherited.__exit__(None, None, None)
    with passed_on:
        pass

    assert len(mails) == 1


def test_a_lease_of_none_does_not_expire(shared):
    mails = shared.queue("mails", lease=None)
    mails.put("a")

    with mails.take(0):
        ((*_, seconds_left, _),) = shared._parts.query("owners", [], 10)

    assert seconds_left is None
    assert len(mails) == 0


# ---- rate limits ----


@pytest.mark.parametrize("name", ["", b"ann", 0, 17])
def test_a_rate_limit_takes_any_input_as_its_name(shared, name):
    shared._parts.apply(HitMovingWindow("rate/limits", "of 8be7f14", 1, 600, 1))
    limit = shared.rate_limit(name, 1, per=600)

    assert limit.hit() == 0.0
    assert limit.hit() > 500


def test_a_rate_limit_says_when_to_come_again(shared: Shared, clock) -> None:
    limit = shared.rate_limit("login/10.0.0.1", 3, per=600)
    assert [limit.hit() for _ in range(3)] == [0.0, 0.0, 0.0]

    wait = limit.hit()

    assert 0.0 < wait <= 600
    assert shared.rate_limit("login/10.0.0.2", 3, per=600).hit() == 0.0
    clock.tick(wait + 0.001)
    assert limit.hit() == 0.0
    with pytest.raises(InvalidConfigError, match="1 to 100,000 hits"):
        shared.rate_limit("x", 0, per=1)


def test_hits_that_8be7f14_has_kept_count(shared: Shared) -> None:
    for name in ("ann", "bob", "bob", "bob"):
        shared._parts.apply(HitMovingWindow("rate/limits", name, 3, 600, 1))
    ann, bob = (shared.rate_limit(name, 3, per=600) for name in ("ann", "bob"))

    assert [ann.hit(), ann.hit()] == [0.0, 0.0]
    assert 500 < ann.hit() <= 600
    assert 500 < bob.hit() <= 600


# ---- jobs ----


def test_one_process_has_the_loop_and_another_takes_over(shared: Shared) -> None:
    running: list[int] = []
    most = []

    def job(number: int) -> None:
        def loop(turn: Turn) -> None:
            running.append(number)
            most.append(len(running))
            while turn.wait(0.01):
                pass
            running.remove(number)

        runners.append(shared.run_on_one("poller", loop))

    runners: list[object] = []
    for number in range(3):
        job(number)
    wait_for(lambda: running, WAIT_TIMEOUT, "the first")
    first = running[0]

    assert runners[first].stop(WAIT_TIMEOUT)  # type: ignore[attr-defined]

    wait_for(lambda: running and running[0] != first, WAIT_TIMEOUT, "the next")
    for runner in runners:
        runner._stopping.set()  # type: ignore[attr-defined]
    wait_for(lambda: not running, WAIT_TIMEOUT, "the end")
    assert max(most) == 1
    for runner in runners:
        assert runner.stop(WAIT_TIMEOUT)  # type: ignore[attr-defined]


def test_each_due_time_is_begun_once(shared: Shared, clock) -> None:
    begun: list[int] = []

    def job(turn: Turn) -> None:
        assert turn.token
        begun.append(turn.due)
        if len(begun) == 2:
            raise ZeroDivisionError

    runners = [shared.run_on_one("each", job, every=0.3) for _ in range(3)]

    def has_begun_five() -> bool:
        clock.tick(0.1)
        return len(begun) >= 5

    wait_for(has_begun_five, WAIT_TIMEOUT, "five due times")
    for runner in runners:
        assert runner.stop(WAIT_TIMEOUT)

    assert max(Counter(begun).values()) == 1
    assert runners[0].last() in ("done", "failed")


def test_rounding_does_not_make_a_period_later_than_itself():
    number = 7363296046  # multiplying by 0.3 and dividing by it gives a smaller number

    assert _periods_since(Entry([number, "done", 0.3], 0, None), number, 0.3) == 0


def test_with_retry_a_run_whose_process_has_ended_is_done_again(shared: Shared) -> None:
    begun: list[int] = []

    def job(_: Turn) -> None:
        begun.append(1)
        if len(begun) == 1:  # its process is gone, as far as the others can see
            shared._parts.apply(DeleteKeys("lock/job each", None, None))
            wait_for(lambda: len(begun) == 2, WAIT_TIMEOUT, "the second try")

    runners = [shared.run_on_one("each", job, every=2.0, retry=True) for _ in range(2)]
    wait_for(lambda: len(begun) == 2, WAIT_TIMEOUT, "the second try")
    for runner in runners:
        assert runner.stop(WAIT_TIMEOUT)

    assert runners[0].last() == "done"


def test_stop_waits_until_the_run_is_noted(shared: Shared) -> None:
    """Else a process that ends right after it leaves a run that `retry` repeats."""
    node = shared._parts.node
    is_noting, may_note = threading.Event(), threading.Event()

    class Slow:
        query = staticmethod(node.query)

        def call(self, command: bytes, timeout: float | None = 10.0) -> Any:
            if b"done" in command:
                is_noting.set()
                assert may_note.wait(WAIT_TIMEOUT)
            return node.call(command, timeout)

    runner = Shared(Slow(), timeout=WAIT_TIMEOUT).run_on_one("each", lambda _: None, every=0.1)
    assert is_noting.wait(WAIT_TIMEOUT)

    assert not runner.stop(0)
    may_note.set()
    assert runner.stop(WAIT_TIMEOUT)
    assert runner.last() == "done"


def test_a_run_does_not_begin_when_its_turn_is_over(shared: Shared) -> None:
    """The node was away for so long when it was claimed that others may have the next one."""
    begun: list[int] = []
    renewals: list[bool] = []
    node = shared._parts.node

    def is_lost() -> bool:
        names = [thread.name for thread in threading.enumerate()]
        return False in renewals and "raft-shared-lock" not in names

    class Slow:
        """Answers a claim when the lock is lost."""

        query = staticmethod(node.query)

        def call(self, command: bytes, timeout: float | None = 10.0) -> Any:
            answer = node.call(command, timeout)
            if b"keep" in command:
                renewals.append(answer)
            if b"running" in command:
                shared._parts.apply(DeleteKeys("lock/job each", None, None))
                wait_for(is_lost, WAIT_TIMEOUT, "its end")
                is_claimed.set()
                assert is_stopping.wait(WAIT_TIMEOUT)
            return answer

    is_claimed, is_stopping = threading.Event(), threading.Event()
    slow = Shared(Slow(), timeout=WAIT_TIMEOUT)
    runner = slow.run_on_one("each", lambda _: begun.append(1), every=0.1, ttl=1.0)
    assert is_claimed.wait(WAIT_TIMEOUT)
    runner._stopping.set()
    is_stopping.set()
    assert runner.stop(WAIT_TIMEOUT)

    assert begun == []


def test_querying_the_last_run_does_not_acquire_the_job_lock(shared: Shared) -> None:
    """A due time would be skipped if the lock were taken to see whether it is free."""
    shared.dict("raft jobs").set("each", [1, "running"])
    version = shared.dict("other").set("a", 0)
    runner = shared.run_on_one("each", lambda _: None, every=1e6)

    assert runner.last() == "unknown"
    with shared.lock("job each"):
        assert runner.last() == "running"

    runner._stopping.set()
    changes = shared._parts.query("watch", "lock/job each", "", version)[2]
    assert len(changes) == 1  # it was left by this test
    assert runner.stop(WAIT_TIMEOUT)


def test_a_runner_ends_when_its_connection_is_closed(tmp_path) -> None:
    address = f"unix://{tmp_path}/s"
    with Cluster(1, make_fsm=SharedMachine) as cluster, Endpoint(cluster.leader().node, address):
        shared = Shared(address, timeout=WAIT_TIMEOUT)
        runner = shared.run_on_one("job", lambda turn: None, every=0.1)
        try:
            wait_for(runner.last, WAIT_TIMEOUT)

            shared.close()

            wait_for(lambda: not runner._thread.is_alive(), WAIT_TIMEOUT)
        finally:
            runner.stop()


def test_a_job_can_stop_itself(shared: Shared) -> None:
    has_runner, seen = threading.Event(), []

    def job(turn: Turn) -> None:
        has_runner.wait(WAIT_TIMEOUT)
        try:
            seen.append((runner.stop(), turn.is_over()))
        except RuntimeError as error:
            seen.append(error)

    runner = shared.run_on_one("once", job, every=0.05)
    has_runner.set()
    wait_for(lambda: seen)

    assert runner.stop()
    assert (seen, runner.last()) == ([(False, True)], "done")
