"""Each host's own code writes and reads at every step of a dataclass's rolling deployment."""

from string import Template

import pytest

import raft
from examples.ports import free_address
from raft.testing.cluster import wait_for
from tests.integration.cli.hosts import WAIT_TIMEOUT
from tests.unit.state.versions import load

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

SHOP = Template("""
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

def write(shop, number, is_paid):
    shop.buy(Order(number, $write))

def read(shop):
    return [(order.number, $read) for order in shop.sold()]
""")
MIGRATION = """
    @migration
    def make_paid_a_bool(self) -> None:
        for order in self.orders:
            order.paid = order.paid == "yes"
"""
# The code for each type misreads the other type without an exception.
AS_TEXT = {"type": "str", "write": '"yes" if is_paid else "no"', "read": 'order.paid == "yes"'}
AS_BOOL = {"type": "bool", "write": "is_paid", "read": "bool(order.paid)"}
RELEASES = {
    "first": SHOP.substitute(AS_TEXT, new_field="", migration=""),
    "field": SHOP.substitute(AS_TEXT, new_field='note: str = ""', migration=""),
    "migration": SHOP.substitute(AS_BOOL, new_field="", migration=MIGRATION),
}


class Site:
    """Three hosts that run the release "first", and the orders that they have acknowledged."""

    def __init__(self, hosts):
        self._hosts, self._modules, self.orders = hosts, {}, []
        hosts.members = {name: free_address() for name in ("n1", "n2", "n3")}
        self.deploy("first", *hosts.members)
        self.wait_until_active(*hosts.members)

    def deploy(self, release, *names):
        hosts, module = self._hosts, load(RELEASES[release], self._hosts.root / "shop.py")
        hosts.make_fsm, hosts.release = lambda: raft.ExactlyOnce(module.Shop()), release
        hosts.stop(*hosts.nodes.keys() & names)
        hosts.start(*names)
        self._modules |= dict.fromkeys(names, module)

    def wait_until_active(self, *names):
        nodes = [self._hosts.nodes[name] for name in names]
        wait_for(lambda: all(it.stats()["release_state"] == "active" for it in nodes), WAIT_TIMEOUT)

    def write(self, name, timeout=WAIT_TIMEOUT):
        module, number = self._modules[name], len(self.orders)
        order = number, number % 2 == 0
        module.write(module.Shop.connect(self._hosts.nodes[name], timeout=timeout), *order)
        self.orders.append(order)

    def read(self, name, timeout=WAIT_TIMEOUT):
        module = self._modules[name]
        return module.read(module.Shop.connect(self._hosts.nodes[name], timeout=timeout))

    def check(self, *names):
        for name in names:
            self.write(name)
            assert self.read(name) == self.orders


def test_a_new_field_fails_no_request(hosts):
    site = Site(hosts)
    site.check("n1", "n2", "n3")

    for name in hosts.members:
        site.deploy("field", name)
        site.check("n1", "n2", "n3")


def test_a_migration_gives_no_wrong_answer(hosts):
    site = Site(hosts)
    site.check("n1", "n2", "n3")

    site.deploy("migration", "n1")
    site.check("n2", "n3")
    for request in (site.write, site.read):
        with pytest.raises(raft.NotAppliedError):
            request("n1", timeout=0.2)

    site.deploy("migration", "n2")
    site.wait_until_active("n1", "n2")
    site.check("n1", "n2")
    for request in (site.write, site.read):
        with pytest.raises(TypeError, match=r"Order\.paid"):
            request("n3")

    site.deploy("migration", "n3")
    site.check("n1", "n2", "n3")
