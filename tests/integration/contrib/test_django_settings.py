"""Test that the variables in the manual's table also work as Django settings."""

import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from examples.ports import free_address
from raft import Config, InvalidConfigError, RaftClient
from raft.contrib.django import environment
from raft.logs import flush
from raft.service.config_variable import read_config
from tests.integration.cli.conftest import SHOP
from tests.manual.tables import VARIABLES
from tests.support.hosts import WAIT_TIMEOUT, Host

NAMES = [
    name
    for name in VARIABLES
    if name.startswith("RAFT_") and not name.startswith(("RAFT_TEST_", "RAFT_LOCK_TOKEN"))
]


def exported(variables=(), **settings):
    """Return the environment of a process that has these variables and settings."""
    with (
        mock.patch.dict(os.environ, variables, clear=True),
        mock.patch.dict(vars(environment), settings=SimpleNamespace(**settings)),
    ):
        environment.export_settings()
        return dict(os.environ)


@pytest.mark.parametrize("name", NAMES)
def test_each_variable_can_be_a_setting_that_the_environment_overrides(name):
    text = "priority=1"
    assert exported(**{name: text}) == {name: text}, "add it to SERVICE_VARIABLES"
    assert exported({name: ""}, **{name: text}) == {name: text}
    assert exported({name: "b"}, **{name: text}) == {name: "b"}


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("RAFT_TLS", Path("/etc/shop/tls"), "/etc/shop/tls"),
        ("RAFT_SQL_MAX_STEPS", 0, "0"),
        ("RAFT_MAX_BACKUP_AGE", timedelta(days=1), "86400.0"),
        ("RAFT_AUTHORIZE", ["web", "worker"], "web,worker"),
        ("RAFT_AUTHORIZE", {"web"}, "web"),
        ("RAFT_RELEASE", b"0a1b2c", "0a1b2c"),
        ("RAFT_METRICS", False, None),
        ("RAFT_RELEASE", None, None),
    ],
)
def test_a_setting_may_be_a_python_value(name, value, text):
    assert exported(**{name: value}).get(name) == text


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("RAFT_CONFIG", {"APPLY_TIMEOUT": 5, "QUEUE": "the priority queue"}),
        ("RAFT_CONFIG", [("retries", 3)]),
        ("RAFT_CONFIG", Path("raft.toml")),
        ("RAFT_CONFIG", Config("n1")),
        ("RAFT_RELEASE", True),
        ("RAFT_RELEASE", lambda: "v1"),
        ("RAFT_TLS", {"verify": False}),
        ("RAFT_LISTEN", ("127.0.0.1", 7000)),
        ("RAFT_METRICS", True),
        ("RAFT_CLIENTS", 5),
        ("RAFT_WEB_TOKEN", b"\0"),
    ],
)
def test_a_setting_of_another_form_is_ignored_with_a_warning(name, value, monkeypatch, caplog):
    assert exported(**{name: value}) == {}
    monkeypatch.setitem(vars(environment), "settings", SimpleNamespace(**{name: value}))

    environment.warn_of_ignored_settings()

    assert flush(WAIT_TIMEOUT)
    assert [f"the setting {name} is ignored" in each for each in caplog.messages] == [True]


@pytest.mark.parametrize("value", [{"trailing_log": 5}, {"priority": "high"}, ["trailing_logs"]])
def test_a_node_refuses_a_mistake_in_a_field_of_config(value):
    variables = exported(RAFT_CONFIG=value)

    with pytest.raises(InvalidConfigError, match="RAFT_CONFIG"):
        read_config(variables)


def test_the_applications_own_settings_stay_out_of_the_environment():
    assert exported(RAFT_MEMBERS={"n1": ("a", 1)}, RAFT_SECRET="\0", RAFT_TEST_REPLAY=True) == {}


SETTINGS = """
INSTALLED_APPS = ["raft.contrib.django"]
RAFT_APP = "shop:Shop"
RAFT_RELEASE = "v1"
"""


@pytest.mark.slow
def test_a_node_and_its_recovery_take_the_release_from_the_settings(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "settings.py").write_text(SETTINGS)
    manage, members = ["-m", "django", "raft", "--settings=settings"], f"n1={free_address()}"
    with Host(tmp_path, "n1", members, command=[*manage, "serve"]) as host:
        with RaftClient(host.address) as client:
            client.call(b"3", WAIT_TIMEOUT)
            assert client.stats()["release"] == "v1"
        host.kill()

    subprocess.run(
        [sys.executable, *manage, "recover", "--yes"],
        cwd=tmp_path,
        env=host.environment,
        check=True,
        timeout=WAIT_TIMEOUT,
    )

    with Host(tmp_path, "n1", members, command=[*manage, "serve"]) as host:
        assert host.until(lambda client: client.query(b""), "a query") == 3
