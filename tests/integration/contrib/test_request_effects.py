"""Test that a view is told the truth about all the commands of its request."""

import asyncio
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

import flask
import pytest

from raft import (
    CommandTooLargeError,
    EnqueueTimeoutError,
    OutcomeUnknownError,
    RaftClient,
    ResultTimeoutError,
)
from raft.contrib.flask import handle_errors
from raft.contrib.http import answer_to
from raft.endpoint import Endpoint
from raft.shared import LockTakenError, Shared, SharedMachine
from raft.state import StateMachine, command, query
from raft.testing.cluster import Cluster
from raft.util.effects import note_command

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

TIMEOUT = 20


@dataclass
class Shop(StateMachine):
    orders: list[str] = field(default_factory=list)

    @command
    def buy(self, item: str) -> int:
        if not item:
            raise ValueError("no such item")
        self.orders.append(item)
        return len(self.orders)

    @query
    def sold(self) -> int:
        return len(self.orders)


@pytest.fixture
def node():
    with Cluster(1, make_fsm=lambda: SharedMachine(Shop())) as cluster:
        yield cluster.leader().node


@pytest.fixture
def client(node, tmp_path):
    socket = tmp_path / "s"
    with Endpoint(node, socket), RaftClient(socket) as client:
        yield client


@pytest.fixture(params=["node", "client"])
def cluster(request):
    return request.getfixturevalue(request.param)


# ---- the ids of a proxy ----


@pytest.mark.parametrize("key", ["cart", "k" * 1024], ids=["short", "longest"])
def test_each_item_of_a_cart_is_sold_once_however_often_the_request_comes(client, key):
    def sell():
        shop = Shop.connect(client, timeout=TIMEOUT, operation_id=key)
        return [shop.buy(item) for item in ("tea", "tea", "rye")]

    before = Shop.connect(client).sold()

    assert sell() == sell() == [before + 1, before + 2, before + 3]


def test_only_a_result_advances_the_position():
    outcomes = [EnqueueTimeoutError(), ResultTimeoutError(), 1, ValueError(), 2]
    node = mock.Mock(**{"call.side_effect": outcomes, "query.return_value": 0})
    shop = Shop.connect(node, operation_id="cart")

    for _ in outcomes:
        shop.sold()
        with suppress(TimeoutError, ValueError):
            shop.buy("tea")

    ids = [each.kwargs["operation_id"] for each in node.call.call_args_list]
    assert ids == ["cart"] * 3 + [
        "raft:623330afb8e38c251a8fdb5e4b3d447a",
        "raft:7441be51c757cff83e4f7c05bcec305d",
    ]


def test_threads_that_share_a_proxy_do_not_share_an_id(client):
    shop = Shop.connect(client, timeout=TIMEOUT, operation_id="threads")

    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(shop.buy, ["tea"] * 8))) == 8


# ---- the ids of a request ----

TEA = Shop.buy.encode("tea")


def post(view):
    """Return what `view` returns in a request."""
    app = flask.Flask(__name__)
    app.testing = True
    handle_errors(app)
    app.post("/", endpoint="view")(lambda: {"result": view()})
    return app.test_client().post("/").json["result"]


def buy_with_call(cluster):
    return Shop.buy.decode(cluster.call(TEA, TIMEOUT, operation_id="cart"))


def buy_with_proxy(cluster):
    return Shop.connect(cluster, timeout=TIMEOUT, operation_id="cart").buy("tea")


def test_calls_and_proxies_of_a_request_share_the_position(cluster):
    def view():
        return [buy(cluster) for buy in (buy_with_call, buy_with_proxy) * 2]

    assert post(view) == post(view) == [1, 2, 3, 4]


def test_commands_in_flight_have_their_own_positions(client):
    def view():
        futures = [client.apply(TEA, operation_id="cart") for _ in range(3)]
        return [*(Shop.buy.decode(each.result(TIMEOUT)) for each in futures), buy_with_call(client)]

    assert post(view) == post(view) == [1, 2, 3, 4]


def test_outside_a_request_calls_with_one_id_are_one_command(cluster):
    assert [buy_with_call(cluster), buy_with_call(cluster), buy_with_proxy(cluster)] == [1, 1, 1]


# ---- answers ----


def respond(first, error=EnqueueTimeoutError):
    """Return the response of a view that calls `first`, and then fails without an effect."""
    app = flask.Flask(__name__)

    @app.before_request
    def begin():
        first()

    handle_errors(app)

    @app.post("/")
    def fail():
        raise error("no leader")

    return app.test_client().post("/")


def buy_on_another_thread(cluster):
    with ThreadPoolExecutor() as pool:
        pool.submit(Shop.connect(cluster).buy, "tea").result()


def buy_nothing(cluster):
    with pytest.raises(ValueError, match="no such item"):
        Shop.connect(cluster).buy("")


def send_too_much(cluster):
    with pytest.raises(CommandTooLargeError):
        cluster.call(bytes(20 << 20))


def miss_a_lock(cluster):
    with pytest.raises(LockTakenError), Shared(cluster).lock("taken", wait=0):
        pass


@pytest.mark.parametrize(
    "write",
    [
        lambda cluster: cluster.call(Shop.buy.encode("tea")),
        lambda cluster: cluster.apply(Shop.buy.encode("tea")),
        lambda cluster: Shop.connect(cluster).buy("tea"),
        lambda cluster: Shared(cluster).dict("prices").set("tea", 3),
        lambda cluster: asyncio.run(Shared(cluster).aio.counter("visits").add()),
        buy_on_another_thread,
        buy_nothing,
    ],
)
def test_after_a_command_the_answer_is_504_but_only_in_its_own_request(cluster, write):
    assert respond(lambda: write(cluster)).status_code == 504
    assert respond(lambda: None).status_code == 503


@pytest.mark.parametrize("act", [lambda it: Shop.connect(it).sold(), send_too_much, miss_a_lock])
def test_a_query_or_a_refusal_is_no_effect(cluster, act):
    with Shared(cluster).lock("taken"):
        response = respond(lambda: act(cluster))

    assert (response.status_code, "had no effect" in response.text) == (503, True)


@pytest.mark.parametrize("error", [None, OutcomeUnknownError()], ids=["pending", "unknown"])
def test_a_command_without_an_outcome_may_have_an_effect(error):
    future = Future()
    if error:
        future.set_exception(error)

    assert respond(lambda: note_command(future)).status_code == 504


def test_a_bad_request_keeps_its_status_but_admits_an_earlier_command():
    response = respond(lambda: note_command(Future()), CommandTooLargeError)

    assert (response.status_code, "no effect" in response.text) == (413, False)


def test_without_an_integration_no_answer_denies_an_effect():
    assert answer_to(EnqueueTimeoutError()).status == 504


_DJANGO_SITE = """
import asyncio
from concurrent.futures import Future
import django
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.test import Client
from django.urls import path
from raft import EnqueueTimeoutError
from raft.util.effects import note_command

def outer(get_response):
    def middleware(request):
        if request.path == "/middleware":
            note_command(Future())
        return get_response(request)
    return middleware

async def view(request, writer):
    if writer == "view":
        await asyncio.to_thread(note_command, Future())
    raise EnqueueTimeoutError("no leader")

async def ask_asgi(url):
    messages, sent = asyncio.Queue(), asyncio.Queue()
    messages.put_nowait({"type": "http.request"})
    scope = {"type": "http", "method": "GET", "path": url, "headers": []}
    await ASGIHandler()(scope, messages.get, sent.put)
    return sent.get_nowait()["status"]

urlpatterns = [path("<writer>", view)]
middleware = ["__main__.outer", "raft.contrib.django.errors"]
settings.configure(ALLOWED_HOSTS=["*"], MIDDLEWARE=middleware, ROOT_URLCONF="__main__")
django.setup()
for url in "/view", "/middleware", "/nobody":
    print(Client().get(url).status_code, asyncio.run(ask_asgi(url)))
"""


def test_django_tracks_a_request_under_wsgi_and_asgi():
    program, root = [sys.executable, "-c", _DJANGO_SITE], Path(__file__).parents[3]

    output = subprocess.check_output(program, cwd=root, text=True, timeout=100)

    assert output.splitlines() == ["504 504", "504 504", "503 503"]
