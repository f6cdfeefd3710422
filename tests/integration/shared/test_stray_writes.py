"""Test writes to the cluster that a durable function makes outside its steps."""

from functools import partial

import pytest

from raft import RaftClient
from raft.endpoint import Endpoint
from raft.sessions import ExactlyOnce
from raft.shared import Shared, StepError, current_run, sleep, step
from raft.testing import ReplayError, check_replay
from raft.testing.cluster import Cluster
from raft.testing.fsm import RecordingFSM
from tests.integration.shared.replay_driver import Driver, record_no_fingerprints


@pytest.fixture
def driver():
    return Driver()


@pytest.mark.parametrize("earlier_waits", [0, 1])
def test_a_run_fails_before_a_wait_can_repeat_its_write(driver, earlier_waits):
    invoice = driver.shared.counter("invoice")

    def function():
        for _ in range(earlier_waits):
            step(int)
            sleep(1)
        invoice.add()
        sleep(1)

    info = driver.execute(function)

    assert (info.state, type(info.result), invoice.get()) == ("failed", StepError, 1)
    assert "outside a step" in str(info.result)


@pytest.mark.parametrize("earlier_steps", [0, 1])
def test_a_run_fails_before_the_retry_of_a_step_can_repeat_its_write(driver, earlier_steps):
    invoice, (_, fail) = driver.shared.counter("invoice"), driver.steps()

    def function():
        for _ in range(earlier_steps):
            step(int)
        invoice.add()
        step(fail, "mail", 1)

    info = driver.execute(function)

    assert (info.state, type(info.result), invoice.get()) == ("failed", StepError, 1)
    assert driver.acts == []


def test_an_old_run_keeps_its_rule_when_it_records_its_first_steps(driver, monkeypatch):
    _, fail = driver.steps()

    def function():
        driver.shared.counter("invoice").add()
        step(fail, "mail", 1)
        step(int)
        step(int)

    with monkeypatch.context() as old:
        old.setattr("raft.shared.dicts.note_write", lambda: None)
        driver.start(function)
        driver.attempt()

    assert (driver.finish().state, set(driver.kinds())) == ("done", {"write"})


def test_writes_that_no_replay_repeats_are_allowed(driver):
    add = driver.shared.counter("invoice").add

    def function():
        step(add)
        if not current_run().is_replaying:
            add()
        sleep(1)
        return add()

    assert (driver.execute(function).result, driver.findings) == (3, [])


def test_a_function_without_steps_may_write(driver):
    info = driver.execute(driver.shared.queue("mails").put, "hello")

    assert (info.state, driver.findings) == ("done", [])


def test_a_run_of_an_older_release_only_gets_a_warning(driver, monkeypatch):
    def function():
        driver.shared.counter("invoice").add()
        sleep(1)
        step(int)
        sleep(1)

    record_no_fingerprints(monkeypatch)
    with monkeypatch.context() as old:
        old.setattr("raft.shared.dicts.note_write", lambda: None)
        driver.start(function)
        driver.attempt()

    assert (driver.finish().state, set(driver.kinds())) == ("done", {"write"})


@pytest.mark.parametrize("go_on", [partial(step, int), partial(sleep, 1)], ids=["step", "wait"])
def test_check_replay_fails_if_the_function_goes_on_after_a_write(go_on):
    def function():
        Shared().queue("mails").put("hello")
        go_on()

    with pytest.raises(ReplayError, match=r"(?s)put\(.*outside a step"):
        check_replay(function)


@pytest.mark.slow
@pytest.mark.real_time
def test_a_command_counts_unless_it_has_an_operation_id(tmp_path):
    def state_after(send, **options):
        def function():
            send(b"tea", **options)
            sleep(1)

        return Driver().execute(function).state

    with Cluster(1, make_fsm=lambda: ExactlyOnce(RecordingFSM())) as cluster:
        node, socket = cluster.leader().node, tmp_path / "s"
        with Endpoint(node, socket), RaftClient(socket) as client:
            for send in node.call, node.apply, client.call, client.apply:
                assert state_after(send) == "failed"
            for send in node.call, client.call, client.apply:
                assert state_after(send, operation_id="cart") == "done"
