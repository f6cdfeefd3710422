"""Test what `raft serve` makes of the name of an application."""

import sys
import threading
import urllib.request
from pathlib import Path
from types import SimpleNamespace

import pytest

from examples.ports import free_address
from raft import ExactlyOnce, InvalidConfigError, RaftError
from raft.cli.main import main
from raft.hosting.node_start import ReloadError, start_node
from raft.shared import Shared
from raft.testing.cluster import wait_for
from raftsqlite import reading
from tests.integration.cli.hosts import awaits_opening_snapshot
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]


@pytest.mark.parametrize(
    "name", ["Shop", "instance", "function", "wrapped", "with_locks", "optional_folder"]
)
def test_a_state_machine_gets_a_development_node_and_exactly_once(name):
    with start_node(f"shop:{name}") as node:
        assert [node.call(b"3", WAIT_TIMEOUT, operation_id="once") for _ in range(2)] == [3, 3]
        assert node.stats()["fsm_application"] == f"shop:{name}"
        assert node.stats()["folder"] == str(Path("data/dev").absolute())
        assert sum(isinstance(each, ExactlyOnce) for each in node._core.fsm_layers) == 1


def test_the_variable_names_the_application_and_an_argument_overrides_it(monkeypatch):
    monkeypatch.setenv("RAFT_APP", '"shop:Shop"\r')
    with start_node("") as node:
        assert node.call(b"3", WAIT_TIMEOUT) == 3

    with start_node("shop:with_locks") as node:
        assert (node.query(b"", WAIT_TIMEOUT), Shared(node).counter("visits").add()) == (3, 1)


def test_a_member_follows_the_variables(monkeypatch, tmp_path):
    (tmp_path / "secret").write_text("s" * 32)
    address, metrics = free_address(), free_address()
    variables = {"HOST": "n1", "MEMBERS": f"n1={address}", "SECRET_FILE": "secret"}
    for name, value in (variables | {"FOLDER": f"{tmp_path}/disk/raft"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("RAFT_METRICS", metrics)
    monkeypatch.setenv("RAFT_PRIORITY", "7")
    monkeypatch.setenv("RAFT_REMOVE_DEAD_AFTER", "86400")
    monkeypatch.setenv("RAFT_MAX_BACKUP_AGE", "7200")

    with start_node("shop:database") as node:
        assert node.reloadable_config().priority == 7
        assert node._core.config.max_backup_age == 7200
        assert "raft-n1-dead" in [thread.name for thread in threading.enumerate()]
        assert node.call(b"3", WAIT_TIMEOUT) == 1
        assert node._core.transport._layer._secrets
        assert b"raft_" in urllib.request.urlopen(f"http://{metrics}/metrics").read()
        with reading(node.stats()["folder"]) as db:
            assert [*db["sales"].rows] == [{"count": 3}]
    assert (tmp_path / "disk/raft/state").is_dir()


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("shop:fixed_database", r"def machine\(folder\)"),
        ("shop:needs_more", "with `folder` alone"),
        ("shop:ADDRESS", "str is not a state machine"),
        ("shop:Missing", "cannot be imported"),
        ("shpo.state:Shop", "No module named 'shpo'. Expected MODULE:NAME"),
    ],
)
def test_a_name_that_cannot_work_is_refused_before_any_file_is_written(name, message):
    with pytest.raises(RaftError, match=message):
        start_node(name)

    assert not Path("data").exists()
    assert not Path("elsewhere").exists()


def test_a_missing_dependency_is_not_blamed_on_the_name():
    Path("store.py").write_text("import store_helpers\n")

    with pytest.raises(RaftError, match="store was found, but needs that module"):
        start_node("store:Store")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *[("RAFT_PRIORITY", each) for each in ("-1", "1001", "high", "1.5", "²")],
        *[("RAFT_REMOVE_DEAD_AFTER", each) for each in ("0", "1d", "inf", "nan")],
        ("RAFT_MAX_BACKUP_AGE", "2h"),
    ],
)
def test_a_malformed_number_is_refused_before_any_file_is_written(name, value, monkeypatch):
    monkeypatch.setenv("FOLDER", str(Path("data/n1").absolute()))
    for each, text in {"HOST": "n1", "MEMBERS": f"n1={free_address()}", name: value}.items():
        monkeypatch.setenv(each, text)

    with pytest.raises(InvalidConfigError, match=f"{name} must be"):
        start_node("shop:Shop")

    assert not Path("data").exists()


@pytest.mark.parametrize("name", ["RAFT_MEMBERS", "RAFT_FOLDER", "RAFT_SECRET_FILE"])
def test_a_variable_with_a_wrong_prefix_starts_no_development_node(monkeypatch, name):
    monkeypatch.setenv(name, "n1=127.0.0.1:1")

    with pytest.raises(InvalidConfigError, match=f"{name} is set, but"):
        start_node("shop:Shop")

    assert not Path("data").exists()


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("MEMBERS", "n1=10.0.0.1:7000,n2=10.0.0.2:7000"),
        ("MEMBERS", ["n1=[fd00::1]:7000"]),
        ("RAFT_MEMBERS", {"n1": "db-1.internal:7000"}),
    ],
)
def test_members_in_djangos_settings_start_no_development_node(monkeypatch, name, value):
    settings = SimpleNamespace(configured=True, **{name: value})
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))

    with pytest.raises(InvalidConfigError, match=f"^{name} is in Django's settings"):
        start_node("shop:Shop")


@pytest.mark.parametrize("value", [["ann", "bob"], {"ann": "admin"}, "plan=gold", 25])
def test_a_setting_of_that_name_without_addresses_is_the_projects_own(monkeypatch, value):
    settings = SimpleNamespace(configured=True, MEMBERS=value)
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))

    with start_node("shop:Shop"):
        assert Path("data/dev/raft.db").exists()


def test_a_development_node_refuses_a_folder_that_it_would_ignore(monkeypatch):
    monkeypatch.setenv("FOLDER", "disk")

    with pytest.raises(InvalidConfigError, match="FOLDER has no effect"):
        start_node("shop:Shop")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("FOLDER", "disk"),
        ("MEMBERS", "n1=10.0.0.1:7000"),
        ("SECRET_FILE", "secret"),
        ("RAFT_TLS", "certificates"),
        ("RAFT_LISTEN", "0.0.0.0:7000"),
        ("RAFT_METRICS", "127.0.0.1:9100"),
        ("RAFT_PRIORITY", "1"),
        ("RAFT_CONFIG", "trailing_logs=5"),
        ("RAFT_CONFIG", "/etc/shop.toml"),
        ("RAFT_REMOVE_DEAD_AFTER", "86400"),
        ("RAFT_MAX_BACKUP_AGE", "7200"),
    ],
)
def test_a_node_that_the_application_builds_warns_of_an_ignored_variable(
    name, value, monkeypatch, caplog
):
    monkeypatch.setenv(name, value)

    with start_node("shop:own_node"):
        assert f"{name} has no effect, because shop:own_node" in caplog.text


def test_variables_that_the_application_follows_cause_no_warning(project, monkeypatch, caplog):
    for name, value in {"FOLDER": ".", "MEMBERS": project, "RAFT_LISTEN": project}.items():
        monkeypatch.setenv(name, value)

    with start_node("shop:own_node"):
        assert "has no effect" not in caplog.text


def test_reload_refuses_a_node_that_the_application_builds():
    with pytest.raises(ReloadError, match="builds a node of its own"):
        start_node("shop:own_node", is_reloading=True)

    assert not Path("own").exists()


def test_reload_runs_a_sole_member_under_a_derived_name_until_its_cluster_grows(monkeypatch):
    variables = {"HOST": "n1", "MEMBERS": f"n1={free_address()}", "RAFT_RELEASE": "v1"}
    for name, value in (variables | {"FOLDER": str(Path("data/n1").absolute())}).items():
        monkeypatch.setenv(name, value)
    with start_node("shop:Shop", is_reloading=True) as node:
        assert node.call(b"3", WAIT_TIMEOUT) == 3
        assert "+py" in node.stats()["release"]
        node.add_nonvoter("n2", free_address()).result(WAIT_TIMEOUT)

    with pytest.raises(ReloadError, match="has other servers"):
        start_node("shop:Shop", is_reloading=True)


def test_reload_replays_the_commands_of_a_crashed_release_with_a_warning(monkeypatch, caplog):
    monkeypatch.setenv("RAFT_RELEASE", "earlier")
    with start_node("shop:Shop") as node:
        node.wait_for_leader(WAIT_TIMEOUT)
        wait_for(lambda: not awaits_opening_snapshot(node), WAIT_TIMEOUT)
        node.call(b"3", WAIT_TIMEOUT)
        node._lifecycle.begin_shutdown()

    with start_node("shop:Shop", is_reloading=True) as node:
        assert node.call(b"4", WAIT_TIMEOUT) == 7

    assert "applies its last commands again" in caplog.text


def test_reload_refuses_a_cluster(monkeypatch, capsys):
    monkeypatch.setenv("HOST", "n1")
    monkeypatch.setenv("MEMBERS", "n1=127.0.0.1:1,n2=127.0.0.1:2")

    with pytest.raises(SystemExit):
        main(["serve", "shop:Shop", "--reload", "--socket", "/nowhere/raft.sock"])

    assert "MEMBERS asks for a cluster" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("is_reloading", "advice"), [(False, "load it when the module is imported"), (True, "--reload")]
)
def test_members_that_are_set_too_late_start_no_development_node(monkeypatch, is_reloading, advice):
    monkeypatch.setenv("HOST", "n1")
    monkeypatch.setenv("MEMBERS", "")
    with Path("shop.py").open("a") as file:
        file.write(
            "\ndef late(folder):\n"
            "    import os\n"
            "    os.environ['MEMBERS'] = 'n1=127.0.0.1:1,n2=127.0.0.1:2'\n"
            "    return Shop()\n"
        )

    with pytest.raises((InvalidConfigError, ReloadError), match=advice):
        start_node("shop:late", is_reloading=is_reloading).shutdown().result()

    assert not Path("data/dev/raft.db").exists()


@pytest.mark.parametrize(("before", "is_ignored"), [("data/n1", True), ("store", False)])
def test_a_folder_that_is_set_too_late_is_reported(monkeypatch, caplog, before, is_ignored):
    monkeypatch.setenv("HOST", "n1")
    monkeypatch.setenv("MEMBERS", f"n1={free_address()}")
    monkeypatch.setenv("FOLDER", str(Path(before).absolute()))
    with Path("shop.py").open("a") as file:
        file.write(
            "\ndef late(folder):\n"
            "    import os\n"
            "    os.environ['FOLDER'] = os.path.abspath('store')\n"
            "    return Shop()\n"
        )

    with start_node("shop:late"):
        assert Path("data/n1" if is_ignored else "store", "raft.db").exists()

    assert ("FOLDER has no effect" in caplog.text) == is_ignored
