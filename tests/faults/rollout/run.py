"""Deploy a new field and then a migration to three nodes that are embedded in gunicorn.

python -m tests.faults.rollout.run
python -m tests.faults.rollout.run --order n3 n1 n2

The hosts have default settings, and the startup code and health check of the manual. As behind
a load balancer, a host is drained before it stops, and gets requests again once it is healthy. No
request is retried. Every answer is compared with a ledger of the acknowledged writes.

The new field must fail no request. The migration may fail requests, but must give no wrong answer.
Exits with 1 otherwise, or if the rollout stalls, and keeps the logs.
"""

import argparse
import itertools
import json
import re
import shutil
import sys
import tempfile
import threading
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from string import Template

from examples.ports import free_address
from tests.e2e.processes.web_hosts import FLASK, GUIDE, Host, printed, soon, stop

NAMES = ("n1", "n2", "n3")
ROUND_INTERVAL = 0.1  # seconds after each write and read of a client
ROUNDS = 10  # that each host serves after each step of a rollout
UNKNOWN_OUTCOMES = (0, 504)  # statuses after which a write may or may not be stored

SHOP = Template("""
from dataclasses import dataclass, field
from raft.state import StateMachine, command, migration, query

@dataclass
class Order:
    number: int
    paid: $type
    $new_field

@dataclass
class Shop(StateMachine):
    orders: list[Order] = field(default_factory=list)

    @command
    def buy(self, order: Order) -> None:
        self.orders.append(order)

    @query
    def sold(self) -> list[Order]:
        return self.orders
    $migration
""")
MIGRATION = """
    @migration
    def make_paid_a_bool(self) -> None:
        for order in self.orders:
            order.paid = order.paid == "yes"
"""
VIEWS = Template("""
from flask import request
from shop import Order

@app.post("/orders/<int:number>")
def buy(number):
    is_paid = request.args["paid"] == "True"
    Shop.connect(embedded.node).buy(Order(number, $write))
    return ""

@app.get("/orders")
def sold():
    return [[order.number, $read] for order in Shop.connect(embedded.node).sold()]
""")
(HEALTH_CHECK,) = re.findall(r'(@app.get\("/health"\).*?)```', GUIDE, re.DOTALL)
EMBEDDED_CHECK = printed("embedded.node.is_ready()")

# The views of each type misread the other type without an exception.
AS_TEXT = {"type": "str", "write": '"yes" if is_paid else "no"', "read": 'order.paid == "yes"'}
AS_BOOL = {"type": "bool", "write": "is_paid", "read": "bool(order.paid)"}
RELEASES = {
    "first": {**AS_TEXT, "new_field": "", "migration": ""},
    "field": {**AS_TEXT, "new_field": 'note: str = ""', "migration": ""},
    "migration": {**AS_BOOL, "new_field": 'note: str = ""', "migration": MIGRATION},
}


def is_paid(number):
    return number % 2 == 0


class Ledger:
    """Sends the requests of all threads, and judges their answers."""

    def __init__(self):
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        self._required, self._allowed = set(), set()  # the orders that a read must and may show
        self._outcomes = Counter()

    def write(self, host):
        with self._lock:
            number = next(self._numbers)
            self._allowed.add(number)
        status, _ = host.request(f"/orders/{number}?paid={is_paid(number)}", b"")
        with self._lock:
            if status == 200:
                self._required.add(number)
            elif status not in UNKNOWN_OUTCOMES:
                self._allowed.remove(number)
            self._count(host, "write", status)

    def read(self, host):
        with self._lock:
            required = set(self._required)
        status, body = host.request("/orders")
        with self._lock:
            fault = self._find_fault(json.loads(body), required) if status == 200 else ""
            self._count(host, "read", status, fault)

    def take_outcomes(self):
        """Return the number of requests since the last call, by verdict and description."""
        with self._lock:
            outcomes, self._outcomes = self._outcomes, Counter()
        return outcomes

    def _find_fault(self, orders, required):
        numbers = {number for number, _ in orders}
        if len(numbers) < len(orders):
            return "a repeated write"
        if required - numbers:
            return "a lost write"
        if numbers - self._allowed:
            return "a write that was refused"
        if any(paid != is_paid(number) for number, paid in orders):
            return "a misread value"
        return ""

    def _count(self, host, action, status, fault=""):
        what = f"{action}s on {host.id} with release {host.environment['RAFT_RELEASE']}"
        if fault:
            self._outcomes["wrong", f"{what}: {fault}"] += 1
        elif status != 200:
            self._outcomes["failed", f"{what}: status {status}"] += 1
        else:
            self._outcomes["right", f"{action}s"] += 1


class LoadedHost(Host):
    """A host with its gunicorn, and a client that writes and reads in turn."""

    def __init__(self, folder, members, cleanup, ledger):
        super().__init__(folder, members, cleanup)
        self.rounds, self.server = 0, None
        self._ledger, self._client = ledger, None
        self._app = (folder / "app.py").read_text()
        self._drained = threading.Event()
        cleanup.callback(self._drained.set)

    def boot(self, release):
        views = VIEWS.substitute(RELEASES[release])
        health_check = HEALTH_CHECK.replace("cluster.is_ready(timeout=1)", EMBEDDED_CHECK)
        (self.folder / "app.py").write_text(self._app + views + health_check)
        (self.folder / "shop.py").write_text(SHOP.substitute(RELEASES[release]))
        self.environment |= {"RAFT_APP": "shop:Shop", "RAFT_RELEASE": release}
        self.server = self.start(FLASK.production)

    def admit(self):
        soon(lambda: self.request("/health")[0] == 200, f"the health check of {self.id}")
        self._drained.clear()
        self._client = threading.Thread(target=self._send_requests, daemon=True)
        self._client.start()

    def drain(self):
        self._drained.set()
        self._client.join()

    def deploy(self, release):
        self.drain()
        stop(self.server)
        self.boot(release)
        self.admit()

    def _send_requests(self):
        while not self._drained.wait(ROUND_INTERVAL):
            self._ledger.read(self)
            self._ledger.write(self)
            self.rounds += 1


def serve(hosts):
    """Wait until each of these hosts has answered some more requests."""
    goals = {host: host.rounds + ROUNDS for host in hosts}
    soon(lambda: all(host.rounds >= goal for host, goal in goals.items()), "more requests")


def deploy_field(hosts):
    for host in hosts:
        host.deploy("field")
        serve(hosts)


def deploy_migration(hosts):
    first, second, last = hosts
    first.deploy("migration")
    serve([second, last])  # the requests of the first host wait for the switch
    second.deploy("migration")
    serve(hosts)
    last.deploy("migration")
    serve(hosts)


def report(title, ledger, allowed):
    """Print the outcomes of a phase. Return True if all their verdicts are allowed."""
    outcomes = ledger.take_outcomes()
    print(title)
    for (verdict, what), count in sorted(outcomes.items()):
        print(f"{count:6} {verdict} {what}", flush=True)
    return all(verdict in allowed for verdict, _ in outcomes)


def run(folder, order):
    """Return True if all phases pass."""
    ledger, members = Ledger(), {name: free_address() for name in NAMES}
    with ExitStack() as cleanup:
        hosts = [LoadedHost(folder / name, members, cleanup, ledger) for name in order]
        for host in hosts:
            host.boot("first")
        for host in hosts:
            host.admit()
        serve(hosts)
        passed = report("before", ledger, {"right"})
        deploy_field(hosts)
        passed &= report("a new field", ledger, {"right"})
        deploy_migration(hosts)
        passed &= report("a migration", ledger, {"right", "failed"})
        serve(hosts)
        for host in hosts:
            host.drain()
        for host in hosts:
            ledger.read(host)
        return report("afterwards", ledger, {"right"}) and passed


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--order", nargs=3, choices=NAMES, default=NAMES, help="of the restarts")
    options = parser.parse_args()
    if len(set(options.order)) < len(NAMES):
        parser.error("--order must name each host once")
    folder = Path(tempfile.mkdtemp(prefix="rollout-"))
    print(f"the logs are in {folder}")
    if not run(folder, options.order):
        sys.exit(1)
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
