"""Pass proxies, wrappers, subclasses and mocks of a client to `connect`, under a release name."""

import tempfile
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import django
from django.conf import settings
from django.db import transaction
from django.utils.functional import SimpleLazyObject
from werkzeug.local import LocalProxy

import raft
from raft import RaftClient
from raft.endpoint import Endpoint
from raft.state import StateMachine, command, query


@dataclass
class Shop(StateMachine):
    sold: int = 0

    @command
    def buy(self) -> int:
        self.sold += 1
        return self.sold

    @query
    def count(self) -> int:
        return self.sold


@dataclass
class Wrapper:
    """It is unhashable, as any dataclass that compares its fields."""

    client: RaftClient

    def __getattr__(self, name):
        return getattr(self.client, name)


class Counting(RaftClient):
    requests = 0
    __hash__ = None

    def call(self, *arguments, **options):
        self.requests += 1
        return super().call(*arguments, **options)

    def query(self, *arguments, **options):
        self.requests += 1
        return super().query(*arguments, **options)


class Fake(RaftClient):
    def call(self, *arguments, **options):
        return 7

    query = call


def use(cluster):
    shop = Shop.connect(cluster, timeout=30)
    return shop.buy(), shop.count()


def check_real_clients(socket):
    with RaftClient(socket) as client, Counting(socket) as counting:
        assert use(LocalProxy(lambda: client)) == (1, 1)
        assert use(SimpleLazyObject(lambda: client)) == (2, 2)
        assert use(Wrapper(client)) == (3, 3)
        assert use(mock.Mock(wraps=client)) == (4, 4)
        assert use(counting) == (5, 5)
        assert counting.requests == 2
    with RaftClient(socket) as client, mock.patch.object(client, "query", return_value=7) as patch:
        assert use(client) == (6, 7)
        patch.assert_called_once()


def check_mocks(missing):
    for stand_in in (
        mock.Mock(),
        mock.Mock(spec=RaftClient),
        mock.Mock(spec=["call", "query"]),
        mock.create_autospec(RaftClient, instance=True),
        mock.create_autospec(raft.Raft, instance=True),
    ):
        stand_in.call.return_value = stand_in.query.return_value = 7
        assert use(stand_in) == (7, 7)
        assert [name for name, *_ in stand_in.method_calls] == ["call", "query"]
    for autospec in (None, True):
        with (
            mock.patch.object(RaftClient, "call", autospec=autospec, return_value=7),
            mock.patch.object(RaftClient, "query", autospec=autospec, return_value=7),
        ):
            assert use(RaftClient(missing)) == (7, 7)
    assert use(Fake(missing)) == (7, 7)


def check_call_on_commit(missing):
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
    settings.configure(DATABASES={"default": database}, RAFT_SOCKET=missing)
    django.setup()
    from raft.contrib.django import call_on_commit

    request, stand_in = Shop.buy.encode(), mock.Mock(spec=["call"])
    with mock.patch("raft.contrib.django.client", return_value=stand_in), transaction.atomic():
        call_on_commit(request)
    stand_in.call.assert_called_once_with(request, operation_id=None)
    with mock.patch.object(RaftClient, "call") as call, transaction.atomic():
        call_on_commit(request)
    call.assert_called_once_with(request, operation_id=None)


with tempfile.TemporaryDirectory() as folder:
    socket, missing = (f"unix://{folder}/{name}.sock" for name in ("raft", "missing"))
    members, config = {"n1": "127.0.0.1:0"}, raft.Config(release="a")
    machine = raft.ExactlyOnce(Shop())
    with raft.open_node(Path(folder, "n1"), machine, "n1", members, config=config) as node:
        with Endpoint(node, socket):
            check_real_clients(socket)
    check_mocks(missing)
    check_call_on_commit(missing)
