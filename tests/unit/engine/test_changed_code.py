"""Test what a node concludes from its record of a machine's code."""

import ast
import sys
import zlib

import pytest

from raft import ExactlyOnce
from raft.engine.diagnostics.growth import forecasts
from raft.engine.fsm.releases import RELEASE_KEY, UnreadableStateError
from raft.engine.lifecycle.code_hash import hash_code
from raft.engine.lifecycle.code_record import CodeRecord
from raft.engine.lifecycle.rehearsal import needs_rehearsal
from raft.errors import InvalidConfigError
from tests.unit.sole_server import SoleServer
from tests.unit.state.versions import load

SHOP = """
@dataclass
class Shop(StateMachine):
    paid: list[int] = field(default_factory=list)

    @command
    def buy(self) -> None:
        self.paid.append(5)
"""
DEARER = SHOP.replace("5", "7")
MIGRATED = f"{SHOP}\n    @migration\n    def double(self): self.paid *= 2"
HAND_WRITTEN = "from raft.testing.fsm import RecordingFSM\nclass Shop(RecordingFSM): pass\n"
BUY = b"@buy {}"


class Server(SoleServer):
    def __init__(self, folder):
        super().__init__(folder)
        self.path = folder / "shop.py"

    def machine(self, source):
        return load(source, self.path).Shop()

    def deploy(self, source, release="", *commands, **options):
        """Run the code once, and return the node's findings and forecasts."""
        found = self.run(*commands, fsm=self.machine(source), release=release, **options)
        return found + "".join(map(str, forecasts(self.core)))


@pytest.fixture
def server(tmp_path):
    return Server(tmp_path)


@pytest.mark.parametrize(
    ("before", "after", "advice"),
    [("a", "a", "release a"), ("", "", "no releases"), ("", "a", "no releases"), ("a", "", "")],
)
def test_a_new_migration_is_refused_without_a_new_release(server, before, after, advice):
    server.deploy(SHOP, before, BUY)

    with pytest.raises(InvalidConfigError, match=f"double needs a new.*{advice}"):
        server.deploy(MIGRATED, after)
    with pytest.raises(InvalidConfigError, match="double needs a new"):
        server.recover(server.machine(MIGRATED), release=after)


def test_a_migration_runs_once_under_a_new_release_and_never_under_an_earlier_name(server):
    server.deploy(SHOP, "a", BUY)
    server.recover(server.machine(MIGRATED), release="b")

    assert [server.deploy(MIGRATED, name) for name in ("b", "b", "", "c")] == [""] * 4
    assert (server.fsm.paid, server.core.features.status.is_serving) == ([5, 5], True)
    with pytest.raises(InvalidConfigError, match="release a"):
        server.deploy(MIGRATED, "a")


@pytest.mark.parametrize("is_legacy", [False, True])
def test_a_restart_without_a_seal_does_not_convert_the_state_again(server, is_legacy):
    source = f"{MIGRATED}\n    def restore_legacy(self, reader): self.paid = [5, 5]"
    server.run(BUY, fsm=None if is_legacy else server.machine(SHOP), release="a")
    server.deploy(source, "b", seals=False)

    server.deploy(source.replace("*= 2", "*= 3").replace("[5, 5]", "[]"), "b")

    assert server.fsm.paid == [5, 5]


def test_a_switch_without_a_migration_needs_no_further_snapshot(server):
    server.deploy(SHOP, "a", BUY)
    sealed = server.snapshots.list()

    server.deploy(DEARER, "b", seals=False)

    assert server.snapshots.list() == sealed


def test_a_new_server_accepts_its_migrations_without_a_release(server):
    assert server.deploy(MIGRATED, "", BUY) + server.deploy(MIGRATED) == ""


def test_the_release_that_0_5_0_has_run_had_no_migration(server):
    record = CodeRecord.load(server.store, b"a 123")

    assert [record.new_migrations(server.machine(MIGRATED), i) for i in "ab"] == [["double"], []]


def test_the_record_keeps_the_latest_releases(server):
    record, machine = CodeRecord(), server.machine(SHOP)

    for name in "0123456789" + "3":
        record = record.after(machine, name)

    assert "".join(record.migrations) == "24567893"


@pytest.mark.parametrize("release", ["", "a"])
def test_an_edit_that_changes_a_write_is_reported_unless_releases_are_in_use(server, release):
    server.deploy(SHOP, "", BUY, BUY)

    assert server.deploy(DEARER, release).startswith("Earlier writes have changed")
    assert "--before 5" in server.deploy(DEARER, release)


def test_the_finding_ends_when_the_earlier_code_is_back(server):
    server.deploy(SHOP, "", BUY)
    server.deploy(DEARER)

    assert server.deploy(SHOP) == ""


def test_the_finding_stays_if_the_edited_code_has_applied_a_new_command(server):
    server.deploy(SHOP, "", BUY)
    server.deploy(DEARER, "", BUY)

    assert "Earlier writes" in server.deploy(SHOP)


def test_an_edit_of_the_fields_gets_only_a_forecast(server):
    server.deploy(SHOP, "", BUY)

    assert server.deploy(f"{SHOP}    note: str = ''").startswith("Forecast: Earlier writes may")


@pytest.mark.parametrize(
    ("commands", "edit"), [([], f"{SHOP}    n: int = 0"), ([BUY], f"{SHOP}N = 1")]
)
def test_an_edit_that_changes_no_write_is_not_reported(server, commands, edit):
    server.deploy(SHOP, "", *commands)

    assert server.deploy(edit) == ""
    assert server.core.fsm.checks.replay.hashes_every_stop


def test_the_first_start_after_0_5_0_is_no_edit(server):
    server.deploy(SHOP, "", BUY)
    CodeRecord().save(server.store)

    assert server.deploy(DEARER) == ""


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize("shop", [SHOP, HAND_WRITTEN], ids=["dataclass", "hand-written"])
def test_an_imported_file_is_part_of_a_release(server, tmp_path, caplog, is_edited, shop):
    source = f"{shop}def later(): import prices"
    (tmp_path / "prices.py").write_text("TEA = 5")
    server.deploy(source, "a", BUY, seals=False)
    (tmp_path / "prices.py").write_text(f"TEA = {5 + is_edited}  # a comment is no edit")

    assert server.deploy(f"{source}  # nor is this one", "a") == ""

    assert ("its release name has not" in caplog.text) == is_edited
    assert server.core.fsm.checks.replay.checks_every_result == is_edited
    assert server.core.fsm.checks.report().is_edited == is_edited
    assert not server.core.fsm.checks.replay.hashes_every_stop


@pytest.mark.parametrize(
    ("root", "statement", "file", "counts"),
    [
        ("src", "import rules.prices", "rules/prices.py", True),
        ("src", "from rules import TEA", "rules/__init__.py", True),
        ("src", "from . import prices", "app/sales/prices.py", True),
        ("src", "from ..prices import TEA", "app/prices.py", True),
        ("src", "import app.sales.shop", "views.py", False),
        ("src", "import raft", "raft/__init__.py", False),
        ("site-packages", "import app.prices", "app/prices.py", True),
        ("site-packages", "import flask", "flask/__init__.py", False),
    ],
)
def test_the_hash_follows_the_imports_within_the_project(tmp_path, root, statement, file, counts):
    own, other, hashes = tmp_path / root / "app/sales/shop.py", tmp_path / root / file, set()
    for path in own, other:
        path.parent.mkdir(parents=True, exist_ok=True)

    for price in 5, 7:
        other.write_text(f"TEA = {price}")
        module = load(f"{SHOP}def later(): {statement}", own)
        module.__package__ = "app.sales"
        hashes.add(CodeRecord().after(module.Shop(), "").source)

    assert len(hashes) == 1 + counts


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize("record", [CodeRecord(), CodeRecord(123, 0, {"a": [], "b": []})])
def test_after_0_6_0_a_hand_written_machine_is_judged_by_its_file(
    server, caplog, record, is_edited
):
    server.deploy(HAND_WRITTEN, "a")
    record.save(server.store)

    server.deploy(HAND_WRITTEN + "N = 1" * is_edited, "a")

    assert ("its release name has not" in caplog.text) == is_edited


@pytest.mark.parametrize(("event", "parsed"), [("none", 0), ("edit", 1), ("torn cache", 2)])
def test_the_cache_saves_parsing_and_never_changes_the_hash(server, monkeypatch, event, parsed):
    source, prices = f"{SHOP}def later(): import prices\n", server.path.with_name("prices.py")
    prices.write_text(f"TEA = '{'5' * 200_000}'")
    server.deploy(source)
    cache = server.path.with_name("raft.code")
    if event == "torn cache":
        cache.write_bytes(cache.read_bytes()[:-9])
    kind = type(server.machine(source + "N = 1" * (event == "edit")))
    trees = "".join(ast.dump(ast.parse(path.read_text())) for path in (server.path, prices))
    calls, dump = [], ast.dump
    monkeypatch.setattr(ast, "dump", lambda tree: calls.append(tree) or dump(tree))

    assert hash_code(kind, cache) == zlib.crc32(trees.encode(), sys.version_info.minor)
    assert len(calls) == parsed


def test_a_class_without_a_file_starts_and_an_unchanged_record_is_not_written_again(server):
    for _ in range(2):
        server.run(BUY, fsm=load(SHOP).Shop())

    assert server.store.writes.count("set MachineCode") == 1


OWN_RESTORE = "    def restore(self, reader): super().restore(reader)"


class OwnWrapper(ExactlyOnce):
    pass


@pytest.mark.parametrize(
    ("wrapper", "method", "is_needed"),
    [(ExactlyOnce, "", False), (OwnWrapper, "", True), (ExactlyOnce, OWN_RESTORE, True)],
)
def test_only_the_users_own_snapshot_code_needs_a_rehearsal(server, wrapper, method, is_needed):
    for release in "ab":
        server.run(fsm=wrapper(server.machine(SHOP + method)), release=release)

    assert needs_rehearsal(server.core.features) == is_needed


def test_only_new_code_is_refused_for_the_order_of_its_migrations(server):
    above = MIGRATED.replace("@migration", "@migration\n    def first(self): pass\n    @migration")
    server.deploy(MIGRATED, "a", BUY)
    with pytest.raises(UnreadableStateError, match="first is above one that has run"):
        server.deploy(above, "b")
    assert not server.core.fsm.checks.is_edited

    # 0.6.0 has started this code, and has taken no snapshot since.
    CodeRecord().after(server.machine(above), "b").save(server.store)
    server.store.set(RELEASE_KEY, b"b ")
    server.deploy(above, "b", BUY)

    assert server.core.fsm.checks.is_edited  # so the servers compare their states


@pytest.mark.parametrize(("source", "is_edited"), [(SHOP, False), (DEARER, True)])
def test_another_version_of_python_is_no_edit(server, monkeypatch, caplog, source, is_edited):
    server.deploy(SHOP, "a", BUY)
    monkeypatch.setattr("raft.engine.lifecycle.code_hash.NO_SOURCE", sys.version_info.minor + 1)

    server.deploy(source, "a")

    assert ("code has changed" in caplog.text) == is_edited


@pytest.mark.parametrize(("release", "is_compared"), [("a", True), ("b", False)])
def test_another_version_of_python_under_the_old_name_asks_for_one_comparison(
    server, monkeypatch, release, is_compared
):
    server.deploy(SHOP, "a", BUY)
    monkeypatch.setattr("raft.engine.lifecycle.code_hash.NO_SOURCE", sys.version_info.minor + 1)

    server.deploy(SHOP, release)
    assert server.core.fsm.checks.is_edited == is_compared

    server.deploy(SHOP, release)
    assert not server.core.fsm.checks.is_edited
