"""A dataclass's code changes under running nodes: with migrations, and without a new name."""

import json
import re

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
        wait_for(
            lambda node=node: not release or node.stats()["release_state"] == "active", WAIT_TIMEOUT
        )
    buy(hosts)


def buy(hosts):
    hosts.nodes["n1"].call(b"@buy {}", WAIT_TIMEOUT)


def prices(hosts, name="n1"):
    return hosts.nodes[name].query(b"@prices {}", WAIT_TIMEOUT)[1:]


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
    monkeypatch.setattr("raft.engine.diagnostics.divergence._MIGRATION_POLL", 0.05)
    begin(hosts, "a", 3)

    deploy(hosts, IN_CENTS, "b", ["n1"])
    deploy(hosts, IN_CENTS.replace("100 *", "99 *"), "b", ["n2", "n3"])

    hosts.read("n2", "raft backup right.raft")


@pytest.mark.parametrize(("before", "after"), [("a", "a"), ("", ""), ("", "a"), ("a", "")])
def test_a_new_migration_needs_a_new_release_also_in_a_recovery(hosts, before, after):
    begin(hosts, before)

    with pytest.raises(raft.InvalidConfigError, match="to_cents needs a new RAFT_RELEASE"):
        deploy(hosts, IN_CENTS, after)
    assert "needs a new RAFT_RELEASE" in hosts.repair("n1", "recover")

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


@pytest.mark.parametrize("takes_snapshot", [False, True])
def test_the_advice_for_an_edit_gets_the_old_state_back(hosts, caplog, takes_snapshot):
    begin(hosts)
    deploy(hosts, DEARER)
    if takes_snapshot:
        hosts.succeed("n1", "raft snapshot")
    deploy(hosts, DEARER)
    assert (prices(hosts), "Earlier writes have changed" in caplog.text) == ([7], True)
    assert hosts.run("n1", "raft doctor")[0] != 0

    deploy(hosts, SHOP)
    commands = re.findall("`(raft (?:backup|restore) .*?)`", " ".join(hosts.nodes["n1"].explain()))
    assert len(commands) == 2 * takes_snapshot
    for command in commands:
        hosts.succeed("n1", command)

    assert prices(hosts) == [5]
    assert "Earlier writes" not in hosts.succeed("n1", "raft doctor")


def test_an_edit_in_an_imported_file_is_noticed(hosts):
    source = f"{SHOP}\ndef later():\n    from settings import PRICE"
    (hosts.root / "settings.py").write_text("PRICE = 5")
    begin(hosts, source=source)
    hosts.stop("n1")
    (hosts.root / "n1/raft.results").unlink()  # as after a crash, there is no hash of the state

    (hosts.root / "settings.py").write_text("PRICE = 7")
    deploy(hosts, source)

    hosts.read("n1", "Earlier writes may have changed")


def test_a_harmless_edit_does_not_change_the_exit_status(hosts, caplog):
    begin(hosts)
    deploy(hosts, SHOP + "\nUNUSED = 1")
    assert "Earlier writes" not in caplog.text + hosts.succeed("n1", "raft doctor")

    deploy(hosts, SHOP + "\n    note: str = ''")  # so the digest proves nothing
    hosts.until("n1", "raft doctor", lambda status, text: not status and "may have changed" in text)

    hosts.succeed("n1", "raft accept-results")
    hosts.until("n1", "raft doctor", lambda _, text: "Earlier writes" not in text)


def test_an_edit_under_the_old_name_checks_the_results_of_other_servers(hosts):
    begin(hosts, "a", 3)
    wait_for(lambda: hosts.nodes["n3"].stats()["last_snapshot_index"] != "0", WAIT_TIMEOUT)
    buy(hosts)
    prices(hosts, "n3")
    hosts.crash("n3")

    deploy(hosts, DEARER.replace("len(self.paid)", "-1"), "a", ["n3"])

    hosts.read("n3", "has another result")


def test_the_development_node_prints_one_line_for_an_edit(tmp_path, caplog):
    for source in SHOP, SHOP, IN_CENTS:
        with open_dev_node(tmp_path / "dev", load(source, tmp_path / "shop.py").Shop()) as node:
            node.call(b"@buy {}", WAIT_TIMEOUT)
            assert node.explain() == []

    (line,) = [each.message for each in caplog.records if "replayed" in each.message]
    assert "edited code, so the migration to_cents could not convert" in line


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


def test_the_development_node_migrates_a_snapshot_as_it_advises(tmp_path):
    def start(source):
        return open_dev_node(tmp_path / "dev", load(source, tmp_path / "shop.py").Shop())

    with start(DEARER) as node:
        node.call(b"@buy {}", WAIT_TIMEOUT)
        node.snapshot().result(WAIT_TIMEOUT)

    with start(IN_CENTS) as node:
        assert node.query(b"@prices {}", WAIT_TIMEOUT) == ["list", 700]
