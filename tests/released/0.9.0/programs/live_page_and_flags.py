"""docs/watch.md: the live page behind a proxy, and flags in a Django context processor."""
import math
import os
import socket
import sys
import tempfile
from pathlib import Path

import raft

SHOP = r'''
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
'''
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
    return """Sold: <b id="sold"></b> <i id="stale" hidden>out of date</i><script>
    let events, heardAt = Date.now()
    function follow() {
        events = new EventSource("/events/tea")
        events.onmessage = event => {
            sold.textContent = JSON.parse(event.data)
            heardAt = Date.now()
        }
    }
    follow()
    setInterval(() => {
        stale.hidden = Date.now() - heardAt < 7000
        if (events.readyState == events.CLOSED) follow()  // as after a proxy's 502
    }, 1000)
    </script>"""


@app.get("/events/<item>")
def events(item):
    def stream():
        yield "retry: 1000\n\n"  # milliseconds until the browser reconnects, if the query fails
        watch, seen = Shop.sold.watch(cluster, item), None
        end = time.monotonic() + 5
        while (left := end - time.monotonic()) > 0:
            seen = watch.wait_for(lambda new: new != seen, left)
            yield f"retry: 100\ndata: {json.dumps(seen)}\n\n"

    headers = {"X-Accel-Buffering": "no"}  # or nginx holds the events back
    return Response(stream(), mimetype="text/event-stream", headers=headers)
'''
CONTEXT_PROCESSORS = r'''
from shop import Shop

from raft.contrib.django import client

flags = Shop.flags.watch(client())


def feature_flags(request):
    return {"flags": flags.get()}
'''

os.chdir(tempfile.mkdtemp())
sys.path.insert(0, os.getcwd())
FILES = {"shop": SHOP, "web": WEB, "context_processors": CONTEXT_PROCESSORS}
for name, text in FILES.items():
    Path(f"{name}.py").write_text(text)
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
os.environ.update(HOST="n1", MEMBERS=f"n1={address}", FOLDER=os.path.abspath("data"))
os.environ.update(RAFT_SOCKET=f"unix://{os.getcwd()}/raft.sock")

import django
from django.conf import settings

settings.configure(INSTALLED_APPS=["raft.contrib.django"])
django.setup()

with raft.embed("shop:machine"):
    import context_processors
    import web
    from shop import Shop

    shop, browser = Shop.connect(web.cluster, timeout=60), web.app.test_client()
    shop.buy("salt")
    with browser.get("/events/tea") as page:
        assert page.headers["X-Accel-Buffering"] == "no"
        events = page.iter_encoded()
        assert [next(events), next(events)] == [b"retry: 1000\n\n", b"retry: 100\ndata: 0\n\n"]
        shop.buy("tea")
        assert next(events) == b"retry: 100\ndata: 1\n\n"

    assert context_processors.feature_flags(None) == {"flags": {}}
    shop.set_flag("sale", True)
    assert context_processors.flags.get(max_age=0) == {"sale": True}
    assert context_processors.feature_flags(None) == {"flags": {"sale": True}}
    web.cluster.close()

assert context_processors.flags.get(math.inf) == {"sale": True}  # while the node is down
