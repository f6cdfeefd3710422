"""Test that the default state machine never opens, recovers or compacts an application's data."""

import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from raft import InvalidConfigError, SnapshotError, TooOldError
from raft.cli.main import main
from raft.endpoint import Endpoint
from raft.hosting.inspection import inspect_data_directory
from raft.hosting.node_start import start_node
from raft.shared import Shared
from raft.shared.fsm.commands import ReleaseLeases, encode
from raft.testing.cluster import wait_for
from raftsqlite import SQLiteStore
from tests.integration.cli.hosts import awaits_opening_snapshot
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = pytest.mark.slow

FOLDER = Path("data/n1")


@pytest.fixture(autouse=True)
def member(project, monkeypatch):
    monkeypatch.setenv("HOST", "n1")
    monkeypatch.setenv("MEMBERS", f"n1={project}")
    monkeypatch.setenv("FOLDER", str(FOLDER.absolute()))


def sell(*, snapshot=False):
    with start_node("shop:Shop") as node:
        node.call(b"50", WAIT_TIMEOUT)
        if snapshot:
            node.snapshot().result(WAIT_TIMEOUT)


def sold(name="shop:Shop"):
    with start_node(name) as node:
        return node.query(b"", WAIT_TIMEOUT)


def remove_record():
    """Make the folder look as 0.2.0 has left it."""
    with SQLiteStore(FOLDER / "raft.db") as store:
        store.set(b"Application", b"")


def send_stray_command(node):
    """Log a command that is not for `raft.shared`, as a node of 0.2.0 does."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node._core.features, "is_for_missing_application", lambda _: False)
        with pytest.raises(ValueError, match=r"not of raft\.shared"):
            node.call(b"50", WAIT_TIMEOUT)


@pytest.mark.parametrize("snapshot", [False, True])
def test_the_default_does_not_open_the_folder_of_an_application(snapshot):
    sell(snapshot=snapshot)

    with pytest.raises(InvalidConfigError, match=r"has the data of Shop.* Set RAFT_APP"):
        start_node("")

    assert sold() == 50


def test_a_named_machine_may_be_wrapped_and_a_new_class_name_only_warns(caplog):
    sell()

    assert [sold("shop:with_locks"), sold()] == [50, 50]
    assert "was last run" not in caplog.text
    assert main(["recover", "shop:Renamed"]) == 0
    assert [sold("shop:Renamed"), sold("shop:Renamed")] == [50, 50]
    assert caplog.text.count("last run with the state machine Shop, and this is Renamed") == 2


def test_recover_says_at_once_that_the_node_still_runs(monkeypatch, capsys):
    Path("secret").write_text("s" * 32)
    monkeypatch.setenv("SECRET_FILE", "secret")

    with start_node("shop:Shop"):
        assert main(["recover", "shop:Shop"]) == 1

    assert "the node is still running" in capsys.readouterr().err


def test_the_default_refuses_a_command_of_an_application_before_it_is_logged():
    with start_node("") as node:
        for send in (node.call, lambda command: node.apply(command).result(WAIT_TIMEOUT)):
            with pytest.raises(ValueError, match=r"was not sent.* RAFT_APP"):
                send(b"50")

    assert sold() == 0


def test_a_member_without_members_does_not_become_a_development_node(monkeypatch):
    sell()
    monkeypatch.delenv("MEMBERS")
    monkeypatch.delenv("FOLDER")

    with pytest.raises(InvalidConfigError, match="has the data of n1, but MEMBERS is not set"):
        start_node("shop:Shop")


def test_a_folder_that_an_application_never_wrote_to_is_free():
    assert sold() == 0

    with start_node("") as node:
        assert Shared(node).counter("visits").add() == 1


def test_an_older_folder_starts_with_a_warning_and_takes_no_snapshot(caplog, monkeypatch):
    monkeypatch.setattr("raft.node._needs_release", lambda *_: False)
    sell()
    remove_record()
    next(Path().rglob("raft.results")).unlink()  # an older folder lacks this too

    with start_node("") as node:
        assert "no application is named" in caplog.text
        node.call(encode(ReleaseLeases(b"a client that has exited")), WAIT_TIMEOUT)
        with pytest.raises(SnapshotError, match="takes no snapshot"):
            node.snapshot().result(WAIT_TIMEOUT)
        (problem,) = node.explain()
        assert "RAFT_APP" in problem

    assert sold("shop:with_locks") == 50


@pytest.mark.parametrize("name", ["", "shop:with_locks"])
def test_a_client_that_exits_does_not_put_the_shared_parts_into_use(name):
    program = "import raft; raft.RaftClient('raft.sock').call(b'50')"
    with start_node(name) as node, Endpoint(node, "raft.sock") as endpoint:
        report, reported = endpoint.departures.report, threading.Event()
        endpoint.departures.report = lambda *arguments: (report(*arguments), reported.set())
        subprocess.run([sys.executable, "-c", program], capture_output=True)
        assert reported.wait(WAIT_TIMEOUT)

    assert sold() == (50 if name else 0)


def test_a_stray_command_stops_neither_a_restart_nor_snapshots_of_shared_data(caplog):
    with start_node("") as node:
        send_stray_command(node)
        Shared(node).counter("visits").add()

    with start_node("") as node:
        assert Shared(node).counter("visits").add() == 2
        node.snapshot().result(WAIT_TIMEOUT)
        assert node.explain() == []
    assert "no application is named" not in caplog.text


@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize("options", [[], ["--yes"]])
def test_recover_needs_the_name_of_the_application(has_record, options, capsys):
    sell()
    if not has_record:
        remove_record()
    before = inspect_data_directory(FOLDER)

    assert main(["recover", *options]) == 1

    assert "Set RAFT_APP" in capsys.readouterr().err
    assert inspect_data_directory(FOLDER) == before
    assert main(["recover", "shop:Shop", "--yes"]) == 0
    assert sold() == 50


def test_recover_needs_no_name_for_the_shared_parts_alone():
    with start_node("") as node:
        Shared(node).counter("visits").add()

    assert main(["recover", "--yes"]) == 0


def test_recover_needs_the_name_on_a_host_that_never_had_it():
    with start_node("") as node:
        send_stray_command(node)
        Shared(node).counter("visits").add()

    assert main(["recover", "--yes"]) == 1
    assert main(["recover", "raft.shared:SharedMachine", "--yes"]) == 0


def test_a_snapshot_protects_an_application_whose_log_is_empty(capsys):
    sell()
    assert main(["recover", "shop:Shop", "--yes"]) == 0

    assert main(["recover", "--yes"]) == 1
    with pytest.raises(TooOldError, match=r"wrong state machine.* RAFT_APP"):
        start_node("")

    assert "move the snapshot" not in capsys.readouterr().err
    assert sold() == 50


def test_a_missing_wrapper_is_not_called_too_old():
    with start_node("shop:with_locks") as node:
        Shared(node).counter("visits").add()

    with pytest.raises(TooOldError, match=r"SharedMachine\(YourMachine\(\)\)") as refusal:
        start_node("shop:Shop")

    assert "too old" not in str(refusal.value)


def test_a_recovery_with_a_wrong_name_can_be_undone(capsys, monkeypatch):
    monkeypatch.setenv("RAFT_RELEASE", "a")  # a derived name would prevent that recovery
    Path("other.py").write_text(Path("shop.py").read_text().replace("+=", "-="))
    with start_node("shop:Shop") as node:
        wait_for(lambda: not awaits_opening_snapshot(node), WAIT_TIMEOUT)  # it must lack the sale
        node.call(b"50", WAIT_TIMEOUT)
        node._lifecycle.begin_shutdown()  # a clean stop of a release would leave nothing to replay
    assert main(["recover", "other:Shop", "--yes"]) == 0
    assert f"kept in {FOLDER.resolve()}/before-recovery-1" in capsys.readouterr().out
    assert sold() == -50

    FOLDER.rename("undone")
    shutil.move("undone/before-recovery-1", FOLDER)

    assert sold() == 50
