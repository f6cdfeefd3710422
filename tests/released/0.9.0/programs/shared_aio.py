"""docs/asyncio.md: the shared parts in coroutines."""
import asyncio
import socket
import tempfile

from raft.contrib.http import answer_to
from raft.endpoint import Endpoint
from raft.errors import RaftError
from raft.folder import open_node
from raft.shared import LockTakenError, Shared, SharedMachine

folder = tempfile.mkdtemp()
shared = Shared(f"unix://{folder}/raft.sock", timeout=60)


@shared.durable
def welcome(name):
    return f"Welcome, {name}"


async def visit():
    async with shared.lock("visits", wait=60):
        seen = await shared.aio.dict("visits").get("count", 0)
        await shared.aio.dict("visits").set("count", seen + 1)
        return await shared.aio.counter("visits").add()


async def try_lock():
    try:
        async with shared.lock("report", wait=0):
            pass
    except RaftError as error:
        return error


async def main():
    assert sorted(await asyncio.gather(*(visit() for _ in range(5)))) == [1, 2, 3, 4, 5]
    assert await shared.aio.dict("visits").get("count") == await shared.aio.counter("visits").get() == 5

    async with shared.lock("report") as lock:
        assert lock.token > 0
        error = await asyncio.create_task(try_lock())
        assert isinstance(error, LockTakenError) and answer_to(error).status == 504
    assert await try_lock() is None

    prices = shared.aio.dict("prices")
    version = await prices.set("tea", 3, ttl=600)
    assert not await prices.add("tea", 1)
    assert await prices.change("tea", lambda old: old + 1) == 4
    async for change in prices.watch(since=version):
        assert (change.key, change.value, change.why) == ("tea", 4, "set")
        break
    await prices.update({"salt": 1})
    assert await prices.items() == {"salt": 1, "tea": 4} == dict(await prices.copy())
    assert (await prices.entry("tea")).expires_in > 0
    assert await prices.delete("tea") and await prices.get("tea") is None

    mails = shared.aio.queue("mails")
    await mails.put({"to": "Ada"})
    assert await mails.size() == 1
    async with mails.take() as mail:
        assert mail.value == {"to": "Ada"}
    assert await mails.size() == 0

    limit = shared.aio.rate_limit("login", 1, per=600)
    assert await limit.hit() == 0 and await limit.hit() > 0

    worker = shared.work(threads=2)
    run = await asyncio.to_thread(welcome.start, "Ada")
    assert await asyncio.to_thread(run.result, 60) == "Welcome, Ada"
    assert await asyncio.to_thread(worker.stop)


with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
with open_node(f"{folder}/n1", SharedMachine(), "n1", {"n1": address}) as node, Endpoint(node, f"unix://{folder}/raft.sock"):
    node.wait_for_leader(60)
    asyncio.run(main())
