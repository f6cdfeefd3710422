"""Test the calls of `Run` that use version 4, and its activation."""

import decimal
import tempfile
import threading
from contextlib import closing

import pytest

from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.shared import (
    RunFailedError,
    RunNotFoundError,
    Shared,
    SharedFullError,
    SharedMachine,
    receive,
    step,
    wait_for,
)
from raft.testing.cluster import Cluster
from raft.testing.cluster import wait_for as until
from raft.testing.fsm import RecordingFSM
from raft.types import Configuration
from tests.integration.cluster.programs import cluster_of, deploy
from tests.integration.shared.versions import TIMEOUT, active_version

pytestmark = pytest.mark.slow


@pytest.fixture
def shared():
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        shared = Shared(cluster.leader().node, timeout=TIMEOUT)
        yield shared
        shared.close()


def idle():
    pass


def await_status(run, why):
    until(lambda: run.look().why == why, what=why)


def messages(shared, run):
    return list(shared._parts.query_runs("run", run.number)[-1])


# ---- activation ----


def test_a_new_cluster_activates_version_4_when_a_client_of_a_follower_first_asks():
    with cluster_of(SharedMachine) as cluster, tempfile.TemporaryDirectory(dir="/tmp") as folder:
        node, address = cluster.followers()[0].node, f"unix://{folder}/raft.sock"
        with Endpoint(node, address), RaftClient(address) as client:
            parts = Shared(client, timeout=TIMEOUT)._parts

            parts.require_version_4()
            assert active_version(node) == "4"


def test_a_client_that_needs_nothing_new_leaves_a_rollback_possible(shared):
    assert shared.durable(idle).start().answer("approved", "yes")
    assert active_version(shared._parts.node) == "3"


def test_a_worker_activates_version_4_before_a_run_fails(shared):
    @shared.durable(tries=1)
    def divide():
        return 1 / 0

    with shared.work(1), pytest.raises(RunFailedError):
        divide.start().result(TIMEOUT)

    assert shared._parts.query_runs("v4")


# ---- the calls ----


def test_a_cancelled_step_is_recorded_and_does_not_run_again(shared):
    has_begun, may_end, calls = threading.Event(), threading.Event(), []

    def charge():
        calls.append("charge")
        has_begun.set()
        assert may_end.wait(TIMEOUT)

    @shared.durable
    def sell():
        step(charge)
        step(calls.append, "ship")

    with shared.work(2):
        run = sell.start()
        assert has_begun.wait(TIMEOUT)
        assert run.cancel()
        assert run.look().state == "failed"
        assert not run.repeat()
        may_end.set()
        until(lambda: run.look().steps)
        assert calls == ["charge"]
        assert run.repeat()
        run.result(TIMEOUT)

    assert calls == ["charge", "ship"]


def test_a_cancel_during_a_step_runs_the_cleanup_that_follows_it(shared):
    has_begun, may_end, calls = threading.Event(), threading.Event(), []

    def charge():
        has_begun.set()
        assert may_end.wait(TIMEOUT)
        calls.append("charge")

    @shared.durable(tries=1)
    def sell():
        try:
            step(charge)
        finally:
            step(calls.append, "release")
        step(calls.append, "ship")

    with shared.work(2):
        run = sell.start()
        assert has_begun.wait(TIMEOUT)
        assert run.cancel(cleanup=True)
        may_end.set()
        with pytest.raises(RunFailedError, match="the run was cancelled"):
            run.result(TIMEOUT)

    assert calls == ["charge", "release"]


def test_a_cleaned_up_run_leaves_its_child_and_can_be_rewound(shared):
    child, calls = shared.durable(idle), []

    @shared.durable
    def sell():
        child.using(id="reminder", delay=3600).start()
        try:
            return receive("user")
        finally:
            step(calls.append, "release")

    with shared.work(1):
        run = sell.start()
        until(lambda: run.look().state == "waiting")
        assert run.cancel(cleanup=True)
        with pytest.raises(RunFailedError, match="the run was cancelled"):
            run.result(TIMEOUT)
        assert calls == ["release"]
        assert child.run("reminder").look().state == "waiting"

        assert run.repeat(after=1)
        assert run.send("user", "hello")
        assert run.result(TIMEOUT) == "hello"


def test_an_id_drops_a_repeated_message_of_the_same_name_only(shared):
    run = shared.durable(idle).start()

    for name, id in [("a", 0), ("a", "0"), ("b", 0), ("a", ""), ("a", "")]:
        assert run.send(name, id=id)

    assert sorted(messages(shared, run)) == [*(f"message a {n}" for n in "123"), "message b 1"]
    run.cancel()
    assert not run.send("a")


def test_send_refuses_bad_input_and_a_full_run(shared, monkeypatch):
    run = shared.durable(idle).start()
    monkeypatch.setattr("raft.shared.fsm.run_commands.MAX_STEPS", 1)

    for name, id in [("", ""), ("a", None), ("a", 1.5)]:
        with pytest.raises((ValueError, TypeError), match="of a message"):
            run.send(name, id=id)
    with pytest.raises(ValueError, match="the message cannot be recorded"):
        run.send("a", object())
    assert run.send("a")
    with pytest.raises(SharedFullError, match="Start another run"):
        run.send("a")


def test_a_durable_function_sends_each_message_once(shared):
    target = shared.durable(idle).using(delay=3600).start()

    @shared.durable
    def notify():
        target.send("a")
        wait_for("go")
        target.send("a")

    with shared.work(1):
        run = notify.start()
        await_status(run, "waits for answer go")
        run.answer("go")
        run.result(TIMEOUT)
        assert len(messages(shared, target)) == 2


def test_delete_keeps_the_id_until_it_is_freed(shared):
    function = shared.durable(idle)
    run = function.using(id=17).start()
    assert not run.delete(free_id=True)
    run.cancel()

    assert run.delete()
    with pytest.raises(RunNotFoundError):
        run.look()
    assert not run.delete()
    assert function.using(id=17).start().number == run.number
    assert function.run(17).delete(free_id=True)
    assert function.using(id=17).start().number != run.number


def test_a_full_cluster_accepts_an_awaited_answer(shared, monkeypatch):
    @shared.durable
    def sell():
        return wait_for("approved")

    with shared.work(1):
        run = sell.start()
        await_status(run, "waits for answer approved")
        monkeypatch.setattr("raft.shared.fsm.machine._MAX_STATE_BYTES", 1000)

        with pytest.raises(SharedFullError):
            run.answer("other")
        assert run.answer("approved", "yes")
        assert run.result(TIMEOUT) == "yes"


def test_an_answer_after_its_timeout_returns_false_but_a_later_wait_gets_it(shared):
    @shared.durable
    def sell():
        return [wait_for("approved", 0), wait_for("other"), wait_for("approved")]

    with shared.work(1):
        run = sell.start()
        await_status(run, "waits for answer other")

        assert not run.answer("approved", "late")
        assert run.answer("other", 1)
        assert run.result(TIMEOUT) == [None, 1, "late"]


@pytest.mark.parametrize("is_waiting_again", [False, True])
def test_an_answer_after_a_reminder_returns_true(is_waiting_again, shared):
    is_reminding, may_end = threading.Event(), threading.Event()

    def remind():
        is_reminding.set()
        assert may_end.wait(TIMEOUT)

    @shared.durable
    def sell():
        wait_for("approved", 0)
        step(remind)
        return wait_for("approved")

    with shared.work(1):
        run = sell.start()
        assert is_reminding.wait(TIMEOUT)
        if is_waiting_again:
            may_end.set()
            await_status(run, "waits for answer approved")

        assert run.answer("approved", "yes")
        may_end.set()
        assert run.result(TIMEOUT) == "yes"


def test_runs_that_wait_for_each_other_fail(shared):
    @shared.durable(tries=1)
    def sync(other):
        wait_for("go")
        return sync.run(other).result()

    with shared.work(1):
        runs = [sync.using(id=own).start(other) for own, other in ("ab", "ba")]
        assert all(run.answer("go") for run in runs)
        for run in runs:
            with pytest.raises(RunFailedError, match="would wait forever"):
                run.result(TIMEOUT)


def test_a_run_shows_an_answer_that_went_to_another_name(shared):
    run = shared.durable(lambda: wait_for("approve"), name="sell").start()
    assert run.answer("approved")
    with shared.work(1):
        until(lambda: run.look().state == "waiting")
    assert run.look().why == "waits for answer approve, and its latest answer is to approved"


def test_a_run_rounds_like_the_thread_that_started_its_worker(shared):
    @shared.durable
    def price():
        rounded = decimal.Decimal("0.125").quantize(decimal.Decimal("0.01"))
        decimal.getcontext().rounding = decimal.ROUND_DOWN  # must not reach the next run
        return str(rounded)

    with decimal.localcontext(rounding=decimal.ROUND_HALF_UP), shared.work(1):
        assert [price.start().result(TIMEOUT) for _ in range(2)] == ["0.13", "0.13"]


def test_a_function_starts_although_a_voter_has_never_run():
    with Cluster(3, bootstrap=False, make_fsm=SharedMachine) as cluster:
        first, second, absent = cluster.running()
        cluster.stop(absent)
        voters = Configuration([each.server() for each in (first, second, absent)])
        first.node.bootstrap_cluster(voters).result(TIMEOUT)
        with closing(Shared(cluster.leader().node, timeout=TIMEOUT)) as shared:
            assert shared.durable(idle).start().cancel()


def test_a_worker_runs_functions_while_a_voter_holds_version_4_back():
    with cluster_of(SharedMachine) as cluster:
        node = cluster.leader().node
        with closing(Shared(node, timeout=None)) as shared:
            run = shared.durable(idle).start()
            deploy(cluster, cluster.followers()[0], RecordingFSM)

            with shared.work(1):
                assert run.result(TIMEOUT) is None
            assert active_version(node).startswith("3")
