"""Test what a node concludes from its record of a machine's code."""

import pytest

from raft import ExactlyOnce
from raft.engine.diagnostics.growth import forecasts
from raft.engine.releases.code_record import CodeRecord
from raft.engine.releases.labels import RELEASE_KEY, UnreadableStateError
from raft.engine.releases.rehearsal import needs_rehearsal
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
    [("a", "a", "release a"), ("", "", "no releases"), ("", "a", "no releases")],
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


def test_a_class_without_a_file_starts_and_an_unchanged_record_is_not_written_again(server):
    for _ in range(2):
        server.run(BUY, fsm=load(SHOP).Shop(), release="a")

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

    # 0.6.0 has started this code, and has taken no snapshot since.
    CodeRecord().after(server.machine(above), "b").save(server.store)
    server.store.set(RELEASE_KEY, b"b ")
    server.deploy(above, "b", BUY)

    assert server.fsm.paid == [5, 5]
