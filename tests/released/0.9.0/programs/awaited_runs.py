"""docs/asyncio.md and docs/functions.md: awaited runs, start_many, messages and current_run."""
import asyncio
import socket
import tempfile

from raft.folder import open_node
from raft.shared import Shared, SharedMachine, current_run, receive, step


async def main(shared):
    @shared.durable
    def greet(name):
        return step(label, name), receive("word")

    def label(name):
        return f"{current_run().id} {name}"

    with shared.work(threads=2):
        run = await greet.aio.using(id="one").start("Ada")
        assert await run.send("word", "hello")
        assert list(await run.result(60)) == ["one Ada", "hello"]
        for each in greet.start_many([("Bob",), ("Eve",)], ids=["two", "three"]):
            each.send("word", "hi")
            assert (await shared.aio.result(each))[1] == "hi"
        assert await run.delete()


with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
with open_node(tempfile.mkdtemp(), SharedMachine(), "n1", {"n1": address}) as node:
    node.wait_for_leader(60)
    asyncio.run(main(Shared(node, timeout=60)))
