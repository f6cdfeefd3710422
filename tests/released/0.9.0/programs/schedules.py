"""docs/functions.md: schedules start one run for each due time, however many workers there are."""
import socket
import tempfile
import time

from raft.errors import InvalidConfigError
from raft.folder import open_node
from raft.shared import Shared, SharedMachine

with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    address = f"127.0.0.1:{probe.getsockname()[1]}"

with open_node(tempfile.mkdtemp(), SharedMachine(), "n1", {"n1": address}) as node:
    node.wait_for_leader(60)
    shared = Shared(node, timeout=60)
    dues, ticks = [], []

    @shared.durable(every=0.25, tries=1)
    def often(due):
        dues.append(due)

    @shared.durable(every=0.25)
    def without_a_parameter():
        ticks.append(1)

    @shared.durable(cron="30 2 * * mon-fri", zone="Europe/Berlin")
    def nightly(due):
        print("report of", due.date())

    for wrong in ({"cron": "often"}, {"every": 1, "cron": "0 3 * * *"}, {"cron": "0 3 * * *", "zone": "Mars"}):
        try:
            shared.durable(name="wrong", **wrong)(lambda: None)
        except InvalidConfigError:
            continue
        raise AssertionError(wrong)

    with shared.work(threads=2), shared.work(threads=2):
        deadline = time.monotonic() + 60
        while len(dues) < 4 or not ticks:
            assert time.monotonic() < deadline
            time.sleep(0.05)
    assert dues == sorted(set(dues))
    assert all(due.tzinfo and due.timestamp() % 0.25 == 0 for due in dues)
    assert len(shared.runs("often", state="done")) == len(dues)
