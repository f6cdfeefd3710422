"""Run examples/shop on three hosts with three gunicorn workers each."""

import http.client
import json
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from examples.hosts import Host, three_hosts
from examples.shop.__main__ import NODE, WEB
from raft.client import RaftClient
from raft.testing.cluster import wait_for

TIMEOUT = 60.0
pytestmark = pytest.mark.timeout(180)


def send(host: Host, path: str, body: object = None, key: str | None = None) -> tuple[int, Any]:
    """Return the status and the body of the response. Retry as a careful client would."""
    headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
    method, data = ("GET", None) if body is None else ("POST", json.dumps(body))

    def attempt() -> tuple[int, Any] | None:
        with closing(http.client.HTTPConnection(host.http, timeout=TIMEOUT)) as connection:
            try:
                connection.request(method, path, data, headers)
            except ConnectionRefusedError:
                return None
            response = connection.getresponse()
            text = response.read().decode()
        is_json = response.getheader("Content-Type") == "application/json"
        if response.status in (503, 504):
            return None
        return response.status, json.loads(text) if is_json else text

    return wait_for(attempt, TIMEOUT, f"a response to {path}")


def deliver(host: Host, product: str, quantity: int) -> None:
    body = {"product": product, "quantity": quantity, "cents": 450}
    assert send(host, "/deliveries", body, f"{quantity} of {product}")[0] == 201


def order(host: Host, key: str, **items: int) -> tuple[int, Any]:
    return send(host, "/orders", {"customer": "Ada", "items": items}, key)


def stock(host: Host, product: str) -> int:
    return {row["name"]: row["stock"] for row in send(host, "/reports/stock")[1]}[product]


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Host]]:
    folder = tmp_path_factory.mktemp("shop")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", str(folder))  # gunicorn keeps a socket there
        with three_hosts(folder, *WEB, node=NODE) as started:
            wait_for(
                lambda: all(send(host, "/reports/sales") == (200, []) for host in started),
                TIMEOUT,
                "the tables on every host",
            )
            yield started


def test_an_order_on_one_host_is_in_the_reports_of_all(hosts: list[Host]) -> None:
    deliver(hosts[0], "tea", 10)

    status, placed = order(hosts[1], "two teas", tea=2)

    assert (status, placed["cents"]) == (201, 900)
    for host in hosts:
        assert stock(host, "tea") == 8
        assert {"product": "tea", "sold": 2, "cents": 900} in send(host, "/reports/sales")[1]


def test_a_refused_order_changes_nothing_and_stays_refused(hosts: list[Host]) -> None:
    deliver(hosts[0], "bread", 5)
    orders = send(hosts[0], "/reports/orders")
    refusal = (409, {"error": "1 of 'butter' ordered, but 0 in stock"})

    assert order(hosts[1], "breakfast", bread=1, butter=1) == refusal
    deliver(hosts[0], "butter", 5)
    assert order(hosts[2], "breakfast", butter=1, bread=1) == refusal

    assert stock(hosts[2], "bread") == 5
    assert send(hosts[2], "/reports/orders") == orders


def test_a_key_cannot_be_reused_for_another_order(hosts: list[Host]) -> None:
    deliver(hosts[0], "jam", 5)
    assert order(hosts[0], "some jam", jam=1)[0] == 201

    assert order(hosts[1], "some jam", jam=2)[0] == 422
    assert stock(hosts[1], "jam") == 4


@pytest.mark.parametrize(
    "items", [None, {}, ["tea"], {"tea": -1}, {"tea": 1.5}, {"tea": True}, {"\ud800": 1}]
)
def test_an_invalid_order_gets_a_400(hosts: list[Host], items: object) -> None:
    status, body = send(hosts[0], "/orders", {"customer": "Ada", "items": items})

    assert status == 400
    assert "must" in body["error"]


def test_a_name_with_quotes_is_stored_unchanged(hosts: list[Host]) -> None:
    deliver(hosts[0], """Earl's "best"; --""", 3)

    assert stock(hosts[1], """Earl's "best"; --""") == 3


@pytest.mark.full
def test_no_order_is_lost_or_doubled_when_the_leader_is_killed(hosts: list[Host]) -> None:
    deliver(hosts[0], "coffee", 50)
    with RaftClient(hosts[0].socket) as client:
        name = wait_for(lambda: client.leader_with_id()[1], TIMEOUT, "a leader")
    (leader,) = (host for host in hosts if host.name == name)
    survivors = [host for host in hosts if host is not leader]
    under_way = threading.Event()

    def buy(number: int) -> tuple[int, Any]:
        if number == 15:
            under_way.set()
        return order(survivors[number % 2], f"coffee {number}", coffee=1)

    with ThreadPoolExecutor(6) as pool:
        pending = pool.map(buy, range(60))
        assert under_way.wait(TIMEOUT)
        leader.node.kill()
        leader.node.wait()
        responses = list(pending)
    leader.start_node()

    assert Counter(status for status, _ in responses) == {201: 50, 409: 10}
    assert [order(leader, f"coffee {number}", coffee=1) for number in range(60)] == responses
    assert [stock(host, "coffee") for host in hosts] == [0, 0, 0]
    first, *others = (send(host, "/reports/orders")[1] for host in hosts)
    assert others == [first, first]
    acknowledged = {body["order"] for status, body in responses if status == 201}
    assert acknowledged == {row["id"] for row in first[:50]}
