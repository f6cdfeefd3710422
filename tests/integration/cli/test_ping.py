"""Test that `raft ping` and the log keep a deployment from going wrong."""

import re
import sqlite3

import pytest

from raft import Config
from raft.service.dev_node import open_dev_node
from raftsqlite import sql_machine
from tests.integration.cli.hosts import Ledger


def deploy(hosts, release, *names):
    for name in names:
        hosts.stop(name)
        hosts.start(name, release=release)


@pytest.mark.slow
def test_ping_fails_until_a_broken_snapshot_is_fixed_under_the_old_name(hosts):
    hosts.form()
    deploy(hosts, "a", "n1", "n2", "n3")
    hosts.until("n3", "raft status --json", lambda _, text: text.count('"active"') == 3)
    hosts.nodes["n3"]._core.fsm_layers[-1].snapshot = lambda: 1 / 0
    deploy(hosts, "b", "n1")
    hosts.succeed("n1", "raft ping")
    deploy(hosts, "b", "n2")
    hosts.read("n2", "deploy the fix there with RAFT_RELEASE=a")
    hosts.read("n2", "is not complete", "raft ping")
    assert not hosts.nodes["n2"].is_ready()

    deploy(hosts, "a", "n3")

    hosts.succeed("n2", "raft ping")
    hosts.until("n2", "raft status", lambda _, text: re.search(r"\nn2 .*  b  ", text))


def test_a_node_of_the_users_own_program_takes_its_name_from_the_variable(tmp_path, monkeypatch):
    monkeypatch.setenv("RAFT_RELEASE", "a")
    with open_dev_node(tmp_path, Ledger()) as node:
        assert node.stats()["release"] == "a"


def test_plain_sql_is_named_after_sqlite_whatever_the_user_sets(tmp_path):
    with open_dev_node(tmp_path, sql_machine(tmp_path), Config(release="a")) as node:
        assert node.stats()["release"] == "sqlite{}.{}".format(*sqlite3.sqlite_version_info)
