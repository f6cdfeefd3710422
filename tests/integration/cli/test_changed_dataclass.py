"""A dataclass's code changes under running nodes, under derived names and the user's own."""

import json
import math
import re
from dataclasses import replace

import pytest

import raft
from examples.ports import free_address
from raft.service.dev_node import open_dev_node
from raft.testing.cluster import wait_for
from tests.integration.cli.hosts import WAIT_TIMEOUT
from tests.unit.state.versions import load

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

SHOP = """
PRICE = 5

@dataclass
class Shop(StateMachine):
    paid: list[int] = field(default_factory=list)

    @command
    def buy(self) -> int:
        self.paid.append(PRICE)
        return len(self.paid)

    @query
    def prices(self):
        return self.paid
"""
DEARER = SHOP.replace("= 5", "= 7")
IN_CENTS = f"""{SHOP.replace("= 5", "= 500")}
    @migration
    def to_cents(self):
        self.paid = [100 * each for each in self.paid]
"""


def check_out(hosts, source, release=""):
    module = load(source, hosts.root / "shop.py")
    hosts.make_fsm, hosts.release = lambda: raft.ExactlyOnce(module.Shop()), release
    hosts.variables["RAFT_APP"] = f"{module.__name__}:Shop"


def deploy(hosts, source, release="", names=None):
    check_out(hosts, source, release)
    for name in names or hosts.members:
        hosts.stop(*{name} & hosts.nodes.keys())
        hosts.start(name)
        prices(hosts, name)


def begin(hosts, release="", count=1, source=SHOP):
    hosts.members = {f"n{i + 1}": free_address() for i in range(count)}
    check_out(hosts, source, release)
    hosts.start(*hosts.members)
    for node in hosts.nodes.values():
        wait_for(lambda node=node: node.stats()["release_state"] == "active", WAIT_TIMEOUT)
    buy(hosts)


def buy(hosts):
    hosts.nodes["n1"].call(b"@buy {}", WAIT_TIMEOUT)


def prices(hosts, name="n1"):
    return hosts.nodes[name].query(b"@prices {}", WAIT_TIMEOUT)[1:]


def test_status_shows_the_parts_of_a_name_while_the_names_differ(hosts):
    def parts(name):
        return set(re.findall(r"release covers: (\S+) (\S+)", hosts.succeed(name, "raft status")))

    begin(hosts, count=3)
    assert not parts("n1")

    deploy(hosts, DEARER, names=["n3"])
    hosts.read("n1", "compare the lines `release covers`")
    assert {label for label, _ in parts("n1") ^ parts("n3")} == {"shop.py"}


def test_a_migration_runs_once_at_a_switch_and_on_an_old_backup(hosts):
    begin(hosts, "a", 3)
    hosts.succeed("n1", "raft backup old.raft")

    with pytest.raises(raft.TooOldError, match="to_cents raised"):
        deploy(hosts, IN_CENTS.replace("100 *", "None *"), "bad", ["n3"])
    buy(hosts)
    deploy(hosts, IN_CENTS, "b", ["n3", "n2", "n1"])
    buy(hosts)
    hosts.crash("n1")
    deploy(hosts, IN_CENTS, "b")
    assert [prices(hosts, name) for name in hosts.members] == [[500] * 3] * 3

    hosts.succeed("n1", "raft restore old.raft")
    hosts.crash(*hosts.nodes)
    hosts.start(*hosts.members)
    assert [prices(hosts, name) for name in hosts.members] == [[500]] * 3


def test_the_servers_are_compared_after_a_migration(hosts, monkeypatch):
    monkeypatch.setattr("raft.engine.determinism.result_comparison._MIGRATION_DELAY", 0.05)
    begin(hosts, "a", 3)

    deploy(hosts, IN_CENTS, "b", ["n1"])
    deploy(hosts, IN_CENTS.replace("100 *", "99 *"), "b", ["n2", "n3"])

    hosts.read("n2", "raft backup right.raft")


def test_a_new_migration_needs_a_new_release_also_in_a_recovery(hosts):
    begin(hosts, "a")

    with pytest.raises(raft.InvalidConfigError, match="to_cents needs a new release"):
        deploy(hosts, IN_CENTS, "a")
    assert "needs a new release" in hosts.repair("n1", "recover")

    deploy(hosts, SHOP, "a")
    hosts.read("n1", "active", "raft status --json")
    deploy(hosts, IN_CENTS, "b")
    assert prices(hosts) == [500]


def test_a_standby_cannot_return_to_the_old_name_with_its_migration(hosts):
    begin(hosts, "a", 3)
    deploy(hosts, IN_CENTS, "b", ["n3"])

    with pytest.raises(raft.InvalidConfigError, match="release a without it"):
        deploy(hosts, IN_CENTS, "a", ["n3"])


@pytest.mark.parametrize("release", ["", "a"])
def test_a_new_cluster_skips_its_migrations_and_restarts(hosts, release):
    begin(hosts, release, source=IN_CENTS)

    for name in release, "a", "b":
        deploy(hosts, IN_CENTS, name)

    assert prices(hosts) == [500]


@pytest.mark.parametrize("source", ["", "--from old.raft"])
def test_a_rehearsal_gives_the_verdict_of_the_first_host(hosts, source):
    begin(hosts, "a")
    hosts.succeed("n1", "raft backup old.raft")

    for code, expected, words in (
        (IN_CENTS, 0, r"migration to_cents: \d\.\d\d s"),
        (DEARER, 0, "accepts the state"),
        (SHOP.replace("list[int]", "list[str]"), 1, "would refuse.*Shop.paid is declared"),
        (IN_CENTS.replace("100 *", "random.random() *"), 1, "two different states"),
    ):
        check_out(hosts, code)
        status, output = hosts.run("n1", f"raft rehearse {source}")
        assert (status, bool(re.search(words, output))) == (expected, True), output
    assert prices(hosts) == [5]


@pytest.mark.parametrize("source", ["", "--from old.raft"])
def test_an_export_needs_no_code_and_overwrites_nothing(hosts, source):
    begin(hosts, "a", source=SHOP + "\n    note: str = '\\xe9\\ud800'")
    hosts.succeed("n1", "raft backup old.raft")
    hosts.variables["RAFT_APP"] = ""

    hosts.succeed("n1", f"raft export state.json {source}")

    state = json.loads((hosts.root / "state.json").read_text("utf-8"))
    assert state == {"paid": [5], "note": "\xe9\\ud800"}
    assert "exists" in hosts.run("n1", f"raft export state.json {source}")[1]
    assert "SharedMachine" in hosts.run("n1", "raft shared")[1]


def test_the_development_node_migrates_its_state_after_an_edit(tmp_path):
    def start(source):
        return open_dev_node(tmp_path / "dev", load(source, tmp_path / "shop.py").Shop())

    with start(DEARER) as node:
        node.call(b"@buy {}", WAIT_TIMEOUT)

    with start(IN_CENTS) as node:
        assert node.query(b"@prices {}", WAIT_TIMEOUT) == ["list", 700]


def test_a_sole_voter_names_the_edit_after_a_crash_and_the_way_out_takes_one_start(hosts):
    begin(hosts)
    wait_for(lambda: hosts.nodes["n1"].stats()["last_snapshot_index"] != "0", WAIT_TIMEOUT)
    buy(hosts)
    hosts.crash("n1")

    with pytest.raises(raft.TooOldError, match=r"which differs in \S*shop.py") as refusal:
        deploy(hosts, DEARER)

    deploy(hosts, DEARER, re.search(r"RAFT_RELEASE=([\w+.]+)", str(refusal.value))[1])
    buy(hosts)
    expected = prices(hosts)
    hosts.crash("n1")
    deploy(hosts, DEARER)
    assert (prices(hosts), expected[1:]) == (expected, [7, 7])


def test_an_earlier_backup_reaches_back_to_the_switch_through_restarts_and_idle_snapshots(
    hosts, monkeypatch
):
    def stat(name):
        return int(hosts.nodes["n1"].stats()[name])

    monkeypatch.setattr("raft.engine.fsm.snapshotter._CHEAP_SECONDS", math.inf)
    hosts.config = replace(hosts.config, trailing_logs=0)
    begin(hosts)
    deploy(hosts, DEARER)
    buy(hosts)
    before = stat("applied_index") + 1
    for _ in range(2):
        buy(hosts)
        wait_for(lambda: stat("last_snapshot_index") >= stat("applied_index"), WAIT_TIMEOUT)
        deploy(hosts, DEARER)

    hosts.succeed("n1", f"raft backup earlier.raft --before {before}")
    hosts.succeed("n1", "raft restore earlier.raft")

    assert prices(hosts) == [5, 7]
    assert len(list((hosts.root / "n1/snapshots").iterdir())) <= 3
