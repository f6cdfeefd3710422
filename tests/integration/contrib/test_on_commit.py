"""`call_on_commit` and `examples/outbox`, in a Django process that is ahead of its node."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from raft import ExactlyOnce
from raft.endpoint import Endpoint
from raft.testing import Cluster
from tests.unit.state.versions import load

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
OUTBOX = ROOT / "examples/outbox"
SETUP = """
from unittest import TestCase, mock
import django, raft
from django.conf import settings
from django.db import connection, transaction

settings.configure(
    INSTALLED_APPS=["sales"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
from raft.contrib.django import call_on_commit
from sales.models import *

with connection.schema_editor() as editor:
    editor.create_model(Purchase)
raises = TestCase().assertRaises
shop = Store.connect(client(), timeout=60)
assert shop.sold() == 0
"""


def run(program):
    def configure(config):
        config.release = "a"

    store = (OUTBOX / "store.py").read_text()
    models = (OUTBOX / "models.py").read_text().replace("examples.outbox.store", "store")
    cluster = Cluster(1, make_fsm=lambda: ExactlyOnce(load(store).Store()), configure=configure)
    with cluster, tempfile.TemporaryDirectory() as folder:
        node, socket = cluster.leader().node, f"{folder}/s"
        cluster.wait_for(lambda: node.stats()["release_state"] == "active")
        Path(folder, "store.py").write_text(store.replace("str)", "str, count: int = 1)"))
        Path(folder, "sales").mkdir()
        Path(folder, "sales/models.py").write_text(models)
        variables = {"PYTHONPATH": str(ROOT), "RAFT_SOCKET": socket, "RAFT_TEST_SOCKET": socket}
        with Endpoint(node, socket):
            return subprocess.check_output(
                [sys.executable, "-c", SETUP + program],
                cwd=folder,
                env=os.environ | variables,
                text=True,
                timeout=100,
            )


def test_a_command_that_the_release_lacks_rolls_the_transaction_back():
    program = """
@transaction.atomic
def view(count):
    Purchase.objects.create(item="tea")
    call_on_commit(Store.buy.encode("tea", count))

raises(raft.NotAppliedError, view, 2)
view(1)
print(Purchase.objects.count(), shop.sold())
"""
    assert run(program) == "1 1\n"


def test_the_outbox_sends_each_row_once_despite_an_outage_and_a_crash():
    program = """
for item in "tea", "rye", "tea":
    Purchase.objects.create(item=item)
with mock.patch("raft.RaftClient.call", side_effect=raft.NotAppliedError):
    raises(raft.NotAppliedError, send_purchases)
with mock.patch.object(Purchase, "delete", side_effect=SystemExit):
    raises(SystemExit, send_purchases)
send_purchases()
print(Purchase.objects.get().refusal, shop.sold())
"""
    assert run(program) == "rye is sold out 2\n"


def test_the_check_outlasts_a_switch_or_raises_but_lets_an_outage_pass():
    program = """
@transaction.atomic
def view():
    Purchase.objects.create(item="tea")
    call_on_commit(Store.buy.encode("tea"))
    mock.patch.stopall()

STATE = "raft.state.admission._release_state"
state = mock.patch(STATE, side_effect=["sealed", "sealed", *["active"] * 9]).start()
view()
assert state.call_count > 2
mock.patch("raft.RaftClient._read", side_effect=raft.EnqueueTimeoutError).start()
view()
with mock.patch(STATE, return_value="sealed"), mock.patch("raft.contrib.django._SEND_TIMEOUT", 0.3):
    raises(raft.NotAppliedError, view)
print(Purchase.objects.count(), shop.sold())
"""
    assert run(program) == "2 2\n"
