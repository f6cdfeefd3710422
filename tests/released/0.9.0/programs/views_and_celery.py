"""docs/servers.md: a Django view with `apply`, and a Celery task that runs twice."""
import os
import socket
import sys
import tempfile
from pathlib import Path

import raft

SHOP = r'''
from dataclasses import dataclass, field

from raft.state import StateMachine, command, query


@dataclass
class Shop(StateMachine):
    orders: list[str] = field(default_factory=list)

    @command
    def buy(self, item: str) -> int:
        self.orders.append(item)
        return len(self.orders)

    @query
    def sold(self) -> int:
        return len(self.orders)
'''
VIEWS = r'''
from django.http import HttpResponse
from django.views.decorators.http import require_POST
from shop import Shop

from raft import LeadershipTransferInProgressError, NotLeaderError
from raft.contrib.django import client


@require_POST
def sell(request):
    return HttpResponse(Shop.connect(client()).buy("tea"))


@require_POST
def sell_with_apply(request):
    command = Shop.buy.encode("tea")
    try:
        result = client().apply(command).result()  # works only on the leader
    except (NotLeaderError, LeadershipTransferInProgressError):
        result = client().call(command)
    return HttpResponse(Shop.buy.decode(result))
'''
TASKS = r'''
import os

from celery import Celery
from shop import Shop

from raft import RaftClient, RaftError

app = Celery("tasks", broker=os.environ["BROKER"])
cluster = RaftClient()


@app.task(
    bind=True,
    acks_late=True,
    reject_on_worker_lost=True,  # else the task of a killed process is lost
    autoretry_for=(RaftError,),
    retry_backoff=True,
    max_retries=None,  # else it gives up after some seconds without a leader
)
def sell(task):
    return Shop.connect(cluster, operation_id=task.request.id).buy("tea")
'''

os.chdir(tempfile.mkdtemp())
sys.path.insert(0, os.getcwd())
FILES = {"shop": SHOP, "views": VIEWS, "tasks": TASKS}
for name, text in FILES.items():
    Path(f"{name}.py").write_text(text)
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"
os.environ.update(HOST="n1", MEMBERS=f"n1={address}", FOLDER=os.path.abspath("data"))
os.environ.update(RAFT_SOCKET=f"unix://{os.getcwd()}/raft.sock")
os.environ.update(BROKER="memory://")

import django
from django.conf import settings
from django.test import RequestFactory

settings.configure(INSTALLED_APPS=["raft.contrib.django"], RAFT_APP="shop:Shop")
django.setup()

with raft.embed("shop:Shop") as node:
    import tasks
    import views
    from shop import Shop

    request = RequestFactory().post("/")
    assert views.sell(request).content == b"1"
    assert views.sell_with_apply(request).content == b"2"

    assert [tasks.sell.apply(task_id=each).get() for each in ("a", "a", "b")] == [3, 3, 4]
    assert Shop.connect(node, timeout=60).sold() == 4
    tasks.cluster.close()
