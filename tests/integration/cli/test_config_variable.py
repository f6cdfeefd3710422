"""Test RAFT_CONFIG, and the procedures of the manual that use it."""

import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from raft import InvalidConfigError, RaftError
from raft.cli.main import main
from raft.contrib.django import environment
from raft.endpoint import Endpoint
from raft.hosting.node_start import start_node
from raft.logs import flush
from raft.service.config_variable import read_config
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("project")]

DOCS = Path(__file__).parents[3] / "docs"
SEAT = f"{__name__}:Seat"


@pytest.fixture
def member(project, monkeypatch):
    Path("secret").write_text("s" * 32)
    for name, value in {"HOST": "n1", "MEMBERS": f"n1={project}", "SECRET_FILE": "secret"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("FOLDER", str(Path("data/n1").absolute()))


def test_a_member_logs_the_file_of_its_application(member, caplog):
    with caplog.at_level("INFO", "raft.serve"), start_node(SEAT):
        assert f"loaded the application name={SEAT} file={__file__}" in caplog.messages


@pytest.mark.parametrize("is_member", [True, False])
@pytest.mark.parametrize("name", ["shop:Shop", ""])
def test_a_node_follows_the_line_of_the_manual(name, is_member, monkeypatch, request):
    if is_member:
        request.getfixturevalue("member")
    line = re.search('RAFT_CONFIG="(.*)"', (DOCS / "operating.md").read_text())[1]
    monkeypatch.setenv("RAFT_CONFIG", f"{line} lease_reads=true priority=3")

    with start_node(name) as node:
        config = node._core.config
        assert (config.trailing_logs, config.heartbeat_timeout) == (864000, 2)
        assert (config.lease_reads, config.priority) == (True, 3)
        assert not is_member or node._core.transport._layer._secrets


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("heartbeat=2", "one of .*heartbeat_timeout"),
        ("hearbeat_timeout=2", "one of"),
        ("HEARTBEAT-TIMEOUT=2", "one of"),
        ("prioirty=2", "one of"),
        ("retries=3 trailing_logs=5", "one of"),
        ("trailing_logs 5", "expected name=value"),
        ("trailing_logs:5", "expected name=value"),
        ("trailing_logs=2s", "a whole number"),
        ("snapshot_interval=5m", "2s or 500ms"),
        ("snapshot_interval=1m30s", "2s or 500ms"),
        ("snapshot_interval=500 ms", "expected name=value"),
        ("snapshot_interval=infs", "2s or 500ms"),
        ("snapshot_interval=inf", "too long"),
        ("snapshot_interval=-1s", "too low"),
        ("local_id=n2", "one of"),
        ('{"heartbeat_timeout": 2}', "expected name=value"),
        ("priority=1 peers=a", "own setting, rename it"),
        ("fsm_halt_on", "expected name=value"),
        ("fsm_halt_on=OSError", "only an empty value"),
        ("trailing_logs=1e6", "a whole number"),
        ("lease_reads=maybe", "true or false"),
        ("commit_timeout=nan", "too low"),
        ("heartbeat_timeout=2", "election_timeout .* must be equal"),
        ("trailing_logs=1 trailing_logs=2", "conflicting"),
        ("priority=2", "conflicting.*RAFT_PRIORITY"),
    ],
)
def test_a_wrong_setting_is_refused_before_any_file_is_written(value, message, member, monkeypatch):
    monkeypatch.setenv("RAFT_PRIORITY", "1")
    monkeypatch.setenv("RAFT_CONFIG", value)

    with pytest.raises(InvalidConfigError, match=f"RAFT_CONFIG: .*{message}"):
        start_node("shop:Shop")

    assert not Path("data").exists()


@pytest.mark.parametrize(
    "value",
    ["priority=1 fsm_halt_on=", ["priority=1", "fsm_halt_on="], {"priority": 1, "fsm_halt_on": ()}],
)
def test_a_django_setting_may_be_a_string_a_list_or_a_dict(value, monkeypatch):
    monkeypatch.setenv("RAFT_CONFIG", "")
    monkeypatch.setitem(vars(environment), "settings", SimpleNamespace(RAFT_CONFIG=value))

    environment.export_settings()

    assert read_config(os.environ) == {"priority": 1, "fsm_halt_on": ()}


@pytest.mark.parametrize(("text", "seconds"), [("2", 2), ("2s", 2), ("0.5s", 0.5), ("70ms", 0.07)])
def test_a_duration_may_have_a_unit(text, seconds, monkeypatch):
    monkeypatch.setenv("RAFT_CONFIG", f"commit_timeout={text}")

    with start_node("shop:Shop") as node, Endpoint(node, "n1.sock"):
        assert main(["config", "set", f"snapshot_interval={text}", "--socket", "n1.sock"]) == 0
        assert node._core.config.commit_timeout == node._core.config.snapshot_interval == seconds


@pytest.mark.parametrize(
    "value",
    [
        "raft.toml",
        "/etc/priority/metrics.toml",
        "production",
        "APPLY_TIMEOUT=5 RETRIES=3",
        "connection_timeout=5 command_timeout=1 timeout=3 snapshot_dir=snapshot",
        '{"password": "hunter2"}',
        "postgres://shop:hunter2@db",
    ],
)
def test_the_applications_own_variable_is_refused_without_showing_its_value(value):
    with pytest.raises(InvalidConfigError, match="own setting, rename it") as refused:
        read_config({"RAFT_CONFIG": value})

    assert value not in str(refused.value)


def test_a_node_warns_of_a_release_that_cannot_change(monkeypatch, caplog):
    monkeypatch.setenv("RAFT_RELEASE", "latest")

    with start_node("shop:Shop"):
        assert flush(WAIT_TIMEOUT)
        assert "release is 'latest'" in caplog.text


class Seat:
    holder, is_fixed = b"", False

    def apply(self, log):
        if log.data == b"ada" and not self.is_fixed:
            raise MemoryError
        self.holder = self.holder or log.data
        return self.holder

    def snapshot(self):
        return self.holder

    def restore(self, reader):
        self.holder = reader.read()


def halt():
    """Halt a node, and return the setting that its message advises."""
    with start_node(SEAT) as node, pytest.raises(RaftError):
        node.call(b"ada", WAIT_TIMEOUT)
    return re.search(r"add `(\S+)` to RAFT_CONFIG", str(node.failure))[1]


def test_the_steps_after_a_halt_keep_acknowledged_results(member, monkeypatch):
    page = (DOCS / "messages.md").read_text()
    steps = re.search("# When a node has halted(.*?)Deploy the fix", page, re.S)[1]
    setting = halt()
    assert f"`{setting}`" in steps

    monkeypatch.setenv("RAFT_CONFIG", setting)
    with start_node(SEAT) as node, Endpoint(node, "n1.sock"):
        assert node.call(b"bob", WAIT_TIMEOUT) == b"bob"
        for command in re.findall(r"`raft (\w+)`", steps):
            assert main([command, "--socket", "n1.sock"]) == 0
    monkeypatch.setattr(Seat, "is_fixed", True)
    monkeypatch.setenv("RAFT_RELEASE", "fixed")  # the patch is invisible to a derived name
    monkeypatch.delenv("RAFT_CONFIG")

    with start_node(SEAT) as node:
        assert node.call(b"eve", WAIT_TIMEOUT) == b"bob"


def test_a_recovery_follows_the_variable(member, monkeypatch):
    setting = halt()
    assert main(["recover", SEAT, "--yes"]) != 0

    monkeypatch.setenv("RAFT_CONFIG", setting)

    assert main(["recover", SEAT, "--yes"]) == 0
