"""docs/functions.md: steps, answers, child runs, errors, and new code for old runs."""
import asyncio
import os
import subprocess
import sys
import tempfile
import time

from raft.errors import OperationIDError, ResultTimeoutError
from raft.shared import RunFailedError, RunNotFoundError, Shared, StepError, sleep, step, step_key, wait_for

os.chdir(tempfile.mkdtemp())
os.environ.pop("RAFT_SOCKET", None)
shared = Shared(timeout=60)  # finds the node of this folder
calls = []


def charge(order, cents):
    calls.append(("charge", step_key()))
    return f"payment for {order}"


async def send(order):
    await asyncio.sleep(0)
    calls.append(("send", step_key()))
    return (order, "sent")


@shared.durable(tries=10)
def sell(order, cents):
    payment = step(charge, order, cents)
    if not wait_for("approved", timeout=7 * 86400):
        return "refused"
    sleep(0.1)
    assert step(send, order) == [order, "sent"]  # a tuple comes back as a list
    return payment


@shared.durable(most=3)
def report(customer):
    return customer * 2


@shared.durable
def all_reports(customers):
    runs = [report.start(each) for each in customers]
    return [run.result() for run in runs]


tried = []


def flaky(failures):
    tried.append(step_key())
    if len(tried) <= failures:
        raise ConnectionError("try again")
    return len(tried)


@shared.durable(name="fetch", tries=2, pause=0.01, keep=3600, remember=7200)
def fetch_page(failures):
    return step(flaky, failures)


def release():
    calls.append(("release", step_key()))


@shared.durable
def reserve():
    try:
        sleep(0.05)
        return wait_for("never", timeout=0.05)
    finally:
        step(release)


@shared.durable
def unrecordable():
    return step(object)


def raises(error, call, *args):
    try:
        call(*args)
    except error as found:
        return found
    raise AssertionError(f"{call} did not raise {error}")


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


# A direct call needs no node.
assert report(2) == 4 and fetch_page(0) == 1 and tried.pop().startswith("local-")
raises(StepError, sell, 1, 1)
raises(StepError, step_key)
calls.clear()

node = subprocess.Popen([sys.executable, "-m", "raft", "serve"], stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
try:
    until(lambda: os.path.exists("data/raft.sock"))
    run = sell.using(id="order 17").start(17, 900)
    assert sell.using(id="order 17").start(17, cents=900).number == run.number
    raises(OperationIDError, sell.using(id="order 17").start, 17, 1)
    raises(RunNotFoundError, sell.run, "order 18")
    raises(RunNotFoundError, shared.run(1).look)
    raises(ValueError, report.start, object())
    raises(ResultTimeoutError, run.result, 0.01)
    assert sell.run("order 17").answer("approved", True)
    assert not sell.run("order 17").answer("approved", False)
    late = report.using(id=5, delay=3600, priority=2).start(5)

    with shared.work():
        assert sell.run("order 17").result(timeout=60) == "payment for 17"
        assert [name for name, _ in calls] == ["charge", "send"]
        info = shared.run(run.number).look()
        assert (info.id, info.state, info.error, info.args) == ("order 17", "done", "", [17, 900])
        assert [each.name for each in info.steps] == ["1 charge", "2 sleep", "3 send"]
        assert not run.cancel() and not run.repeat()

        assert all_reports.start([1, 2, 3]).result(60) == [2, 4, 6]
        assert len(shared.runs("report", state="done")) == 3
        assert report.run(5).look().state == "waiting" and late.repeat() and late.result(60) == 10

        failing = fetch_page.start(2)
        assert isinstance(raises(RunFailedError, failing.result, 60).__cause__, ConnectionError)
        assert "try again" in failing.look().error
        assert [each.number for each in shared.runs("fetch", state="failed")] == [failing.number]
        assert failing.repeat() and failing.result(60) == 3 and len(set(tried)) == 1

        calls.clear()
        assert reserve.start().result(60) is None and [name for name, _ in calls] == ["release"]
        assert isinstance(raises(RunFailedError, unrecordable.start().result, 60).__cause__, StepError)

        cancelled, old = sell.start(18, 1), sell.start(19, 1)
        until(lambda: cancelled.look().state == old.look().state == "waiting")
        assert cancelled.cancel() and cancelled.look().state == "failed"
        raises(RunFailedError, cancelled.result, 60)

    # New code calls another step. The old run waits until it is rewound.
    @shared.durable
    def sell(order, cents):
        return step(release)

    with shared.work(threads=2):
        old.answer("approved")
        until(lambda: old.look().why.startswith("waits for other code"))
        until(lambda: old.repeat(after=0))
        assert old.result(60) is None
finally:
    node.terminate()
    node.wait(60)
