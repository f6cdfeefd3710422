"""A task that leaves an `await` without its result leaves no lock, item or thread behind.

`Stepper` alternates between one turn of the event loop and one step of a call's thread, so a
scenario always passes the same points in the same order. Each test interrupts it at every point.
"""

import asyncio
import threading
from collections import deque
from contextlib import AsyncExitStack, aclosing, suppress
from functools import partial
from itertools import count

import pytest

from raft.endpoint import Endpoint
from raft.errors import NotAppliedError
from raft.shared import LockLostError, Shared, SharedMachine, WatchExpiredError
from raft.shared.client import async_bridge, cancellation, connection
from raft.shared.fsm.commands import DeleteKeys
from raft.testing.cluster import Cluster, wait_for
from tests.integration.shared.waiters import long_polls, threads, waiting_polls

WAIT_TIMEOUT = 20.0  # seconds
FOREVER = 3600.0  # seconds; a timeout that expires only when a test advances the loop's clock

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.fixture
def machine():
    return SharedMachine()


@pytest.fixture
def node(machine, monkeypatch):
    monkeypatch.setattr(cancellation, "CHECK_INTERVAL", 0.005)
    monkeypatch.setattr(connection, "_CANCEL_CHECK_INTERVAL", 0.005)
    monkeypatch.setattr(connection, "_ACQUIRE_RETRY_INTERVAL", FOREVER)
    with Cluster(1, make_fsm=lambda: machine) as cluster:
        yield cluster.leader().node


@pytest.fixture
def shared(node):
    return Shared(node, timeout=WAIT_TIMEOUT)


@pytest.fixture(params=["node", "socket"])
def either_shared(request, node, shared, tmp_path):
    if request.param == "node":
        yield shared
        return
    with Endpoint(node, address := f"unix://{tmp_path}/s"):
        remote = Shared(address, timeout=WAIT_TIMEOUT)
        yield remote
        remote.close()


class Stepper(asyncio.SelectorEventLoop):
    """An event loop with a manual clock, which pauses each call before and after its work."""

    def __init__(self, monkeypatch):
        super().__init__()
        self.now, self.threads, self.errors = 0.0, [], []
        self._steps, self._notices = deque(), deque()
        self._noticed = threading.Semaphore(0)
        self.set_exception_handler(lambda _, context: self.errors.append(context["message"]))
        monkeypatch.setattr(async_bridge, "start_thread", self._hold_thread)

    def time(self):
        return self.now

    def _hold_thread(self, name, target):
        self.threads.append(threading.Thread(target=target, name=name, daemon=True))
        self._steps += [partial(self._work, self.threads[-1]), self._deliver]

    def _work(self, thread):
        thread.start()
        if not self.is_closed():
            assert self._noticed.acquire(timeout=WAIT_TIMEOUT)

    def call_soon_threadsafe(self, callback, *arguments, context=None):
        if self.is_closed() or threading.current_thread() not in self.threads:
            return super().call_soon_threadsafe(callback, *arguments, context=context)
        self._notices.append(partial(callback, *arguments))
        return self._noticed.release()

    def _deliver(self):
        if not self.is_closed():
            self.call_soon(self._notices.popleft())

    def turn(self):
        self.call_soon(self.stop)
        self.run_forever()

    def step(self):
        """Run a turn of the loop if it has work, or else the next step of a thread."""
        if self._ready or not self._steps:
            self.turn()
        else:
            self._steps.popleft()()

    def finish(self, task):
        while not self.is_closed() and (not task.done() or self._ready):
            self.step()
        while self._steps:
            self._steps.popleft()()
        self.close()
        for thread in self.threads:
            thread.join(WAIT_TIMEOUT)
            assert not thread.is_alive()


def cancel(loop, task):
    task.cancel()


def time_out(loop, task):
    loop.now += 2 * FOREVER
    loop.turn()


def close(loop, task):
    loop.close()


async def directly(scenario):
    await scenario()


async def in_timeout(scenario):
    async with asyncio.timeout(FOREVER):
        await scenario()


async def in_wait_for(scenario):
    await asyncio.wait_for(scenario(), FOREVER)


async def in_task_group(scenario):
    async with asyncio.TaskGroup() as group:
        group.create_task(scenario())


INTERRUPTIONS = {
    "cancel": (directly, [cancel]),
    "cancel twice": (directly, [cancel, cancel]),
    "timeout": (in_timeout, [time_out]),
    "wait_for times out": (in_wait_for, [time_out]),
    "wait_for is cancelled": (in_wait_for, [cancel]),
    "task group": (in_task_group, [cancel]),
    "close": (directly, [close]),
    "cancel and close": (directly, [cancel, close]),
}


@pytest.fixture(params=INTERRUPTIONS)
def interrupt_everywhere(request, monkeypatch):
    """Run a scenario once for each combination of points, and call `check` after each run."""
    wrapper, actions = INTERRUPTIONS[request.param]

    def run(scenario, check, delays):
        """Take each action after its number of steps. Return False if the task finished first."""
        loop, is_interrupted = Stepper(monkeypatch), True
        coroutine = wrapper(scenario)
        task = loop.create_task(coroutine)
        for delay, action in zip(delays, actions, strict=False):
            for _ in range(delay):
                loop.step()
            is_interrupted = not task.done()
            action(loop, task)
        loop.finish(task)
        assert loop.errors == []
        check()
        if not task.done():
            coroutine.close()  # as the garbage collector would
        elif not task.cancelled():
            with suppress(TimeoutError):
                task.result()
        return is_interrupted

    def explore(scenario, check, delays=()):
        for delay in count(0 if delays else 1):
            if not run(scenario, check, (*delays, delay)):
                return delay
            if len(delays) + 1 < len(actions):
                explore(scenario, check, (*delays, delay))

    def interrupt(scenario, check):
        assert explore(scenario, check) > 4

    return interrupt


def leases(shared):
    return shared._parts.query("owners", [], 10)


def assert_no_leases(shared):
    assert leases(shared) == []


@pytest.mark.parametrize("kind", ["lock", "semaphore"])  # the semaphore takes two leases
def test_no_lock_stays_behind(shared, interrupt_everywhere, kind):
    async def scenario():
        async with getattr(shared, kind)("report", 1, ttl=FOREVER):
            await asyncio.sleep(0)

    interrupt_everywhere(scenario, partial(assert_no_leases, shared))


@pytest.mark.parametrize("ending", ["done", "error", "failed removal"])
def test_an_item_is_finished_or_back(shared, interrupt_everywhere, monkeypatch, ending):
    mails, finished = shared.queue("mails"), []
    apply = shared._parts.apply

    def refuse_removal(command):
        if isinstance(command, DeleteKeys):
            raise NotAppliedError("no leader")
        return apply(command)

    if ending == "failed removal":
        monkeypatch.setattr(shared._parts, "apply", refuse_removal)

    async def scenario():
        try:
            async with shared.aio.queue("mails", lease=None).take() as mail:
                await asyncio.sleep(0)
                if ending == "error":
                    raise KeyError(mail.value)
                finished.append(mail.value)
        except KeyError:
            pass
        except NotAppliedError:  # the task got the error, so the item is still its own
            mail.put_back()

    def check():
        assert leases(shared) == []
        assert len(mails) == (0 if finished and ending == "done" else 1)
        finished.clear()
        apply(DeleteKeys("queue/mails", None, None))
        mails.put("hello")

    mails.put("hello")
    interrupt_everywhere(scenario, check)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_closed_loop_does_not_put_back_an_item_that_is_being_removed(
    shared, monkeypatch, is_cancelled
):
    async def scenario():
        try:
            async with shared.aio.queue("mails", lease=None).take():
                pass
        except asyncio.CancelledError:
            await asyncio.sleep(FOREVER)

    shared.queue("mails").put("hello")
    loop = Stepper(monkeypatch)
    task = loop.create_task(scenario())
    while len(loop.threads) < 2:  # the second thread removes the item, and is held back
        loop.step()
    if is_cancelled:
        task.cancel()
        loop.turn()
    loop.close()
    loop.threads[0].join(WAIT_TIMEOUT)  # it has acquired the item, and notices the closed loop
    loop.finish(task)
    task.get_coro().close()

    assert len(shared.queue("mails")) == 0


def test_a_cancelled_task_ends_after_its_finished_item_is_removed(shared, monkeypatch):
    async def scenario():
        async with shared.aio.queue("mails").take():
            task.cancel()

    shared.queue("mails").put("hello")
    loop = Stepper(monkeypatch)
    task = loop.create_task(scenario())
    while not task.done():
        loop.step()
    remaining = len(shared.queue("mails"))  # the process could exit here
    loop.finish(task)

    assert (task.cancelled(), remaining) == (True, 0)


@pytest.mark.parametrize(
    "interrupt_everywhere", [each for each in INTERRUPTIONS if "close" not in each], indirect=True
)
@pytest.mark.parametrize("kind", ["lock", "queue"])
def test_a_block_that_wait_for_enters_is_left(shared, interrupt_everywhere, kind):
    async def scenario():
        shared.queue("mails").put("hello")
        block = shared.lock("report") if kind == "lock" else shared.aio.queue("mails").take()
        async with AsyncExitStack() as stack:
            await asyncio.wait_for(stack.enter_async_context(block), FOREVER)

    def check():
        assert leases(shared) == []
        shared._parts.apply(DeleteKeys("queue/mails", None, None))

    interrupt_everywhere(scenario, check)


def test_other_calls_leave_no_thread(shared, interrupt_everywhere):
    async def scenario():
        await shared.aio.dict("prices").change("tea", lambda old: 1)
        assert await shared.aio.dict("prices").copy() == {"tea": 1}

    interrupt_everywhere(scenario, lambda: None)
    wait_for(lambda: not threads("copy"), WAIT_TIMEOUT, "the copies' threads to end")


@pytest.mark.parametrize("start", ["zero", "version"])
def test_a_cancelled_watch_goes_on_without_losing_a_change(shared, monkeypatch, start):
    for delay in count():
        flags, seen = shared.dict(str(delay)), []
        version = flags.set("other", 0)
        flags.set("a", 1)
        flags.delete("a")
        changes = shared.aio.dict(str(delay)).watch("a", since=0 if start == "zero" else version)

        async def read(changes=changes, seen=seen):
            while len(seen) < 2:
                seen.append((await anext(changes)).why)

        loop = Stepper(monkeypatch)
        first = loop.create_task(read())
        for _ in range(delay):
            loop.step()
        is_interrupted = first.cancel()
        loop.finish(first)
        loop = Stepper(monkeypatch)
        loop.finish(loop.create_task(read()))

        assert seen == ["set", "deleted"]
        if not is_interrupted:
            break
    assert delay > 4


def welcome():
    return "hello"


async def enter(block):
    async with block:
        pass


WAITS = {
    "lock": lambda shared, _: enter(shared.lock("report")),
    "queue": lambda shared, _: enter(shared.aio.queue("mails").take()),
    "watch": lambda shared, _: anext(shared.aio.dict("flags").watch()),
    "result": lambda shared, run: shared.aio.result(run),
}


@pytest.mark.parametrize("action", [cancel, close])
@pytest.mark.parametrize("wait", WAITS)
def test_an_endless_wait_ends_its_thread_and_leaves_the_node(either_shared, machine, wait, action):
    shared, loop = either_shared, asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # a pending task is destroyed
    run = shared.durable(welcome).start()
    holder = shared.lock("report", ttl=FOREVER).take()
    tasks = [loop.create_task(WAITS[wait](shared, run)) for _ in range(3)]
    name, count = ("results", 1) if wait == "result" else ("call", len(tasks))

    def is_waiting():
        loop.run_until_complete(asyncio.sleep(0))
        return long_polls(machine) and len(threads(name)) == count

    wait_for(is_waiting, WAIT_TIMEOUT, "the long poll")
    for task in tasks:
        action(loop, task)
    if action is cancel:
        loop.run_until_complete(asyncio.wait(tasks))

    wait_for(
        lambda: not threads(name) and not long_polls(machine), WAIT_TIMEOUT, "the waits to end"
    )
    assert not any(each.head_lock.locked() for each in shared._parts._wait_queues.values())
    holder.release()
    loop.close()


@pytest.mark.parametrize("wait", ["lock", "watch"])
def test_the_next_waiter_takes_over_a_cancelled_long_poll(shared, machine, monkeypatch, wait):
    monkeypatch.setattr(cancellation, "CHECK_INTERVAL", FOREVER)  # a cancellation is not polled
    holder, since = shared.lock("report", ttl=FOREVER).take(), shared.dict("flags").set("a", 0)

    async def start():
        if wait == "lock":
            return await enter(shared.lock("report"))
        return await anext(shared.aio.dict("flags").watch(since=since))

    async def main():
        first = asyncio.create_task(start())
        await asyncio.to_thread(
            wait_for, lambda: long_polls(machine), WAIT_TIMEOUT, "the long poll"
        )
        [thread] = wait_for(
            lambda: threads("call")[1:] == [] and threads("call"), WAIT_TIMEOUT, "one"
        )
        [poll] = waiting_polls(machine)
        second = asyncio.create_task(start())
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.to_thread(thread.join, WAIT_TIMEOUT)
        assert not thread.is_alive()
        # The node drops the poll a moment later. Until then, it could get the release's only
        # wake-up, and the next waiter would need its retry interval, which is endless here.
        await asyncio.to_thread(poll.exception, WAIT_TIMEOUT)
        holder.release()
        shared.dict("flags").set("a", 1)
        await asyncio.wait_for(second, WAIT_TIMEOUT)

    asyncio.run(main())


def test_a_lock_that_a_finished_task_passed_on_outlasts_its_loop(shared):
    stack = AsyncExitStack()
    held = asyncio.run(stack.enter_async_context(shared.lock("report")))
    wait_for(lambda: not threads("call"), WAIT_TIMEOUT, "the thread to end")

    assert held.is_held()
    asyncio.run(stack.aclose())
    assert leases(shared) == []


def test_a_lost_lock_is_released_when_its_loop_closes(shared, monkeypatch):
    async def scenario():
        async with shared.lock("report", ttl=FOREVER) as held:
            held._latest_lease.valid_until = 0.0
            entered.append(held)
            await asyncio.Event().wait()

    loop, entered, coroutine = Stepper(monkeypatch), [], scenario()
    task = loop.create_task(coroutine)
    while not entered:
        loop.step()
    loop.close()
    loop.finish(task)

    assert leases(shared) == []
    coroutine.close()


def test_a_lost_lock_is_released_off_the_event_loop(shared, monkeypatch):
    on_loop = []

    async def main():
        async with shared.lock("report") as held:
            held._latest_lease.valid_until = 0.0
            monkeypatch.setattr(
                shared._parts,
                "release_leases",
                lambda *_: on_loop.append(async_bridge.in_event_loop()),
            )

    with pytest.raises(LockLostError):
        asyncio.run(main())
    assert on_loop == [False]


def test_stop_iteration_from_user_code_does_not_hang_the_task(shared):
    change = shared.aio.dict("prices").change("tea", lambda _: next(iter(())))

    with pytest.raises(RuntimeError, match="StopIteration"):
        asyncio.run(asyncio.wait_for(change, WAIT_TIMEOUT))


def test_the_result_of_a_run_can_be_awaited(shared):
    run = shared.durable(welcome).start()
    with pytest.raises(TimeoutError):
        asyncio.run(shared.aio.result(run, 0))
    worker = shared.work(threads=1)
    try:
        assert asyncio.run(shared.aio.result(run, WAIT_TIMEOUT)) == "hello"
    finally:
        worker.stop()


def test_an_async_watch_ends_like_a_generator(shared):
    flags = shared.aio.dict("flags")

    async def main():
        version = await flags.update({"a": 1, "b": 2})
        async with aclosing(flags.watch(since=0)) as closed:
            first = asyncio.create_task(anext(closed))
            await asyncio.sleep(0)
            with pytest.raises(RuntimeError, match="another task"):
                await anext(closed)
            assert (await first).key == "a"
        failed = flags.watch(since=2 * version)
        with pytest.raises(WatchExpiredError):
            await anext(failed)
        assert [each async for each in closed] == [each async for each in failed] == []

    asyncio.run(main())
