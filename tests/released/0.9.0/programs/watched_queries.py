"""docs/watch.md: a live page, cached flags, an outbox, asyncio, and the applied index."""
import asyncio
import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

import raft

SHOP = """
from dataclasses import dataclass, field

from raft.shared import SharedMachine
from raft.state import StateMachine, command, query


@dataclass
class Shop(StateMachine):
    orders: list[str] = field(default_factory=list)
    features: dict[str, bool] = field(default_factory=dict)
    outbox: list[int] = field(default_factory=list)

    @command
    def buy(self, item: str) -> None:
        self.orders.append(item)
        self.outbox.append(len(self.orders))

    @command
    def set_flag(self, name: str, is_on: bool) -> None:
        self.features[name] = is_on

    @command
    def mark_sent(self, order: int) -> None:
        if order in self.outbox:
            self.outbox.remove(order)

    @query
    def sold(self, item: str) -> int:
        return self.orders.count(item)

    @query
    def flags(self) -> dict[str, bool]:
        return self.features

    @query
    def unsent(self) -> list[int]:
        return self.outbox[:100]


def machine():
    return SharedMachine(Shop())  # only run_on_one needs this
"""
WEB = r'''
import json
import time

from flask import Flask, Response
from shop import Shop

from raft import RaftClient
from raft.contrib.flask import handle_errors

app = Flask(__name__)
handle_errors(app)
cluster = RaftClient()


@app.get("/")
def page():
    return """Sold: <b id="sold"></b><script>
    new EventSource("/events/tea").onmessage = event => sold.textContent = JSON.parse(event.data)
    </script>"""


@app.get("/events/<item>")
def events(item):
    def stream():
        yield "retry: 100\n\n"  # first, because browsers give up after an error status
        watch, seen = Shop.sold.watch(cluster, item), None
        end = time.monotonic() + 5
        while (left := end - time.monotonic()) > 0:
            seen = watch.wait_for(lambda new: new != seen, left)
            yield f"data: {json.dumps(seen)}\n\n"

    return Response(stream(), mimetype="text/event-stream")


flags = Shop.flags.watch(cluster)


@app.get("/banner")
def banner():
    return "Sale!" if flags.get().get("sale") else "Welcome"
'''
MAILER = """
import signal

from shop import Shop

from raft import RaftClient
from raft.shared import Shared

cluster = RaftClient()


def send_mails(turn):
    unsent = Shop.unsent.watch(cluster)
    while turn.wait(0):
        for order in unsent.wait_for(bool, timeout=1):
            if not turn.wait(0):  # another host has taken over
                return
            print("mail for order", order, flush=True)
            Shop.connect(cluster).mark_sent(order)


if __name__ == "__main__":
    Shared().run_on_one("mails", send_mails)
    signal.pause()
"""
SALES = """
from shop import Shop


async def sales(cluster):
    await Shop.flags.watch(cluster).wait_for_async(lambda flags: flags.get("sale"))
    async for sold in Shop.sold.watch(cluster, "tea"):
        yield sold
"""

os.chdir(tempfile.mkdtemp())
sys.path.insert(0, os.getcwd())
for name, text in {"shop": SHOP, "web": WEB, "mailer": MAILER, "sales": SALES}.items():
    Path(f"{name}.py").write_text(text)
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
os.environ.update(HOST="n1", MEMBERS=f"n1={address}", FOLDER=os.path.abspath("data"))
os.environ.update(RAFT_SOCKET=f"unix://{os.getcwd()}/raft.sock")

with raft.embed("shop:machine") as node:
    import web
    from sales import sales
    from shop import Shop

    shop, browser = Shop.connect(web.cluster, timeout=60), web.app.test_client()
    shop.buy("salt")
    with browser.get("/events/tea") as page:
        events = page.iter_encoded()
        assert [next(events), next(events)] == [b"retry: 100\n\n", b"data: 0\n\n"]
        shop.buy("tea")
        assert next(events) == b"data: 1\n\n"

    assert browser.get("/banner").text == "Welcome"
    shop.set_flag("sale", True)
    assert web.flags.wait_for(lambda flags: flags.get("sale"), 60) == {"sale": True}
    assert browser.get("/banner").text == "Sale!"
    assert Shop.sold.watch(node, "tea").wait_for(lambda sold: sold > 1, timeout=0.1) == 1

    with subprocess.Popen([sys.executable, "mailer.py"], stdout=subprocess.PIPE, text=True) as mailer:
        try:
            assert Shop.unsent.watch(node).wait_for(lambda unsent: not unsent, 60) == []
        finally:
            mailer.kill()
        assert mailer.stdout.read().splitlines() == ["mail for order 1", "mail for order 2"]

    async def follow_sales():
        async for sold in sales(web.cluster):
            if sold == 2:
                return
            await asyncio.to_thread(shop.buy, "tea")

    asyncio.run(asyncio.wait_for(follow_sales(), 60))

    indexes = iter(web.cluster.watch())
    before = next(indexes)
    shop.buy("cake")
    assert next(indexes) > before
    web.cluster.close()
