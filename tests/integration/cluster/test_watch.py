"""Test `watch` on nodes and clients, with real threads."""

import asyncio
import math
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft import ExactlyOnce, NotAppliedError, RaftClient, RaftError, ResultTimeoutError
from raft.backup import restore_backup, save_backup
from raft.endpoint import Endpoint
from raft.ipc import isolation
from raft.testing.cluster import Cluster, wait_for
from raft.watching import poller
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.unit.state.versions import load

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

SOURCE = """
@dataclass
class Order:
    item: str

@dataclass
class Shop(StateMachine):
    sold: list[Order] = field(default_factory=list)

    @command
    def buy(self, item: str) -> None:
        self.sold.append(Order(item))

    @query
    def count(self, name: str) -> int:
        return self.sold.count(Order(name))

    @query
    def last(self) -> Order:
        return self.sold[-1]
"""
NEW_QUERY = "\n    @query\n    def total(self) -> int:\n        return len(self.sold)\n"
module = load(SOURCE)
Shop = module.Shop


@pytest.fixture
def cluster():
    with Cluster(3, make_fsm=lambda: ExactlyOnce(Shop())) as cluster:
        yield cluster


@pytest.fixture
def member(cluster):
    return cluster.followers()[0]


@pytest.fixture
def shop(cluster, member):
    """A writer on another host than the watcher."""
    return Shop.connect(next(i.node for i in cluster.followers() if i is not member))


@pytest.fixture
def client(member, tmp_path):
    with Endpoint(member.node, tmp_path / "s"), RaftClient(tmp_path / "s") as client:
        yield client


@pytest.fixture(params=["node", "client"])
def source(request, member):
    return member.node if request.param == "node" else request.getfixturevalue("client")


def until_waiting(watch):
    wait_for(lambda: any(each.seen for each in watch._poller().waiters.copy()), WAIT_TIMEOUT)


def test_each_step_is_a_fresh_read_that_differs_from_the_last(source, shop):
    watch = Shop.count.watch(source, "tea")
    counts = iter(watch)
    assert next(counts) == 0
    for expected in range(2, 20, 2):
        shop.buy("tea"), shop.buy("tea")
        assert next(counts) == expected

    with ThreadPoolExecutor() as pool:
        step = pool.submit(next, counts)
        until_waiting(watch)
        shop.buy("rye"), shop.buy("tea")
        assert step.result(WAIT_TIMEOUT) == 19


def test_a_timeout_returns_the_current_result(source, shop):
    shop.buy("tea")

    assert Shop.last.watch(source).wait_for(lambda _: False, 0) == module.Order("tea")


def test_a_watch_raises_like_its_query_and_stays_usable(source, shop):
    watch = Shop.last.watch(source)
    with pytest.raises(IndexError):
        watch.get()
    shop.buy("tea")

    assert watch.get() is watch.get()
    shop.buy("rye")
    wait_for(lambda: watch.get().item == "rye", WAIT_TIMEOUT)


def test_without_a_question_it_follows_the_applied_index(source, shop):
    indexes = iter(source.watch())
    before = next(indexes)
    shop.buy("tea")

    assert next(indexes) > before


def test_a_node_that_is_cut_off_raises_and_then_resumes(cluster, member, source, shop, monkeypatch):
    watch = Shop.count.watch(source, "tea")
    assert watch.get() == 0
    cluster.disconnect(member)
    shop.buy("tea")

    with monkeypatch.context() as patch:
        patch.setattr(poller, "CONFIRM_TIMEOUT", 0.2)
        patch.setattr(poller, "CONFIRM_INTERVAL", 0.1)
        for read in lambda: watch.wait_for(bool), lambda: watch.get(0.1):
            with pytest.raises(ResultTimeoutError, match="outdated"):
                read()
    assert watch.get(math.inf) == 0
    cluster.heal()
    assert watch.wait_for(bool) == 1


def test_a_restored_backup_arrives_as_a_change(cluster, source, shop, tmp_path):
    shop.buy("rye")
    save_backup(cluster.leader().node, tmp_path / "backup")
    shop.buy("tea")
    watch = Shop.count.watch(source, "tea")
    assert watch.get() == 1

    restore_backup(cluster.leader().node, tmp_path / "backup")

    wait_for(lambda: watch.get() == 0, WAIT_TIMEOUT)


def test_closing_ends_a_wait_at_once(cluster, member, source):
    watch = Shop.count.watch(source, "tea")
    watch.get()
    with ThreadPoolExecutor() as pool:
        wait = pool.submit(watch.wait_for, bool)
        until_waiting(watch)
        cluster.stop(member) if source is member.node else source.close()

        for read in wait.result, lambda: watch.get(math.inf):
            with pytest.raises(RaftError, match=r"(closed|shut down)$"):
                read()


def test_coroutines_share_one_thread_and_cancelling_ends_their_watches(member, source, shop):
    watches = [Shop.count.watch(source, str(number)) for number in range(200)]

    async def follow(watch):
        async for count in watch:
            if count:
                return count

    async def main():
        await watches[1].wait_for_async(bool, 0)
        before = threading.active_count()
        tasks = [asyncio.create_task(follow(each)) for each in watches]
        await watches[1].wait_for_async(bool, 0.1)
        assert threading.active_count() < before + 20
        shop.buy("0")
        assert await tasks[0] == 1

    asyncio.run(main())  # cancels the others

    wait_for(lambda: member.node._core.fsm.watches.count() == 2, WAIT_TIMEOUT)  # and the release's
    poller = watches.pop(0)._poller()
    wait_for(lambda: not poller._is_running, WAIT_TIMEOUT)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_keeps_watching(client):
    watch = Shop.count.watch(client, "tea")
    assert watch.get() == 0

    if (pid := os.fork()) == 0:
        try:
            Shop.connect(client).buy("tea")
            os._exit(watch.get())
        finally:
            os._exit(9)

    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == watch.wait_for(bool) == 1


def test_a_watch_from_the_import_follows_each_tests_node_and_sees_its_writes(tmp_path):
    with RaftClient() as client:
        watch = Shop.count.watch(client, "tea")
        for path in str(tmp_path / "a"), str(tmp_path / "b"):
            with (
                Cluster(1, make_fsm=Shop) as fresh,
                Endpoint(fresh.leader().node, path),
                isolation.redirect(path, "real.sock"),
            ):
                assert watch.get() == 0
                Shop.connect(client).buy("tea")
                assert watch.get() == 1


def test_a_caller_that_is_ahead_omits_new_defaults(source, shop):
    newer = load(SOURCE.replace("name: str", "name: str, since: int = 0")).Shop
    shop.buy("tea")

    assert newer.count.watch(source, "tea", 0).get() == 1
    with pytest.raises(NotAppliedError, match=r"lacks count\.since"):
        newer.count.watch(source, "tea", 1).wait_for(bool, 0)


def test_at_a_switch_a_new_query_begins_and_a_misread_one_raises(tmp_path):
    migration = "\n    @migration\n    def number(self):\n        self.sold[0].item = 7\n"
    newer = load(SOURCE.replace("item: str", "item: int") + NEW_QUERY + migration).Shop
    cluster = Cluster(1, make_fsm=Shop, configure=lambda config: setattr(config, "release", "a"))
    with cluster, RaftClient(tmp_path / "s") as client, ThreadPoolExecutor() as pool:
        member, old, new = cluster.leader(), Shop.last.watch(client), newer.total.watch(client)
        with Endpoint(member.node, tmp_path / "s"):
            wait_for(lambda: client.stats()["release_state"] == "active", WAIT_TIMEOUT)
            Shop.connect(client).buy("tea")
            assert old.get().item == "tea"
            total = pool.submit(new.get)
            until_waiting(new)

        cluster.stop(member)
        member.make_fsm, member.config.release = newer, "b"
        with Endpoint(cluster.restart(member).node, tmp_path / "s"):
            assert total.result(WAIT_TIMEOUT) == 1
            with pytest.raises(TypeError, match=r"has changed Order\.item"):
                old.get()


def test_an_iterator_outlasts_an_error_and_a_cancellation(source, shop):
    async def main():
        orders = aiter(Shop.last.watch(source))
        with pytest.raises(IndexError):
            await anext(orders)
        for item in "tea", "rye":
            shop.buy(item)
            assert (await anext(orders)).item == item
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(orders), 0.05)

    asyncio.run(main())


def test_a_query_that_reads_the_time_runs_again_for_each_wait():
    kind = load(SOURCE + "\n    @query\n    def time(self):\n        return self.now\n").Shop
    with Cluster(1, make_fsm=kind) as cluster:
        node = cluster.leader().node
        watch = kind.time.watch(node)

        assert watch.wait_for(bool) <= kind.connect(node).time() <= watch.wait_for(bool)


def test_mistakes_are_reported_at_once(client):
    with pytest.raises(TypeError, match="Only a @query"):
        Shop.buy.watch(client, "tea")
    with pytest.raises(TypeError, match="node or client first"):
        Shop.count.watch("tea")
    with pytest.raises(TypeError, match="bytes"):
        client.watch("text")
