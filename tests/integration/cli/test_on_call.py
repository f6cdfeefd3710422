"""Test the operator's views of restores, failed disks, non-voters and narrow terminals."""

import json
import re
import threading
from dataclasses import replace
from unittest.mock import Mock

import pytest

from raft import EnqueueTimeoutError, NotLeaderError, RaftClient
from raft.cli.cluster_output import wrap
from raft.cli.watch import StatusSample, _fit_to_terminal
from raft.contrib.web import make_page
from tests.integration.cli.hosts import WAIT_TIMEOUT


def test_a_restore_shows_in_the_status_and_in_the_history(hosts):
    hosts.form(1)
    hosts.succeed("n1", "raft backup old.raft")
    assert "last_restore" not in json.loads(hosts.succeed("n1", "raft status --json"))

    hosts.succeed("n1", "raft restore old.raft --yes")

    assert "last restore: 20" in hosts.succeed("n1", "raft status")
    assert hosts.succeed("n1", "raft history").count("a restore has replaced the state") == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_leader", [False, True])
def test_the_lag_includes_entries_that_are_stored_but_not_applied(hosts, monkeypatch, is_leader):
    hosts.form(2)
    leader, (follower,), resumed = hosts.leader(), hosts.followers(), threading.Event()
    slow = leader if is_leader else follower
    hosts.nodes[leader].barrier().result(WAIT_TIMEOUT)
    hosts.nodes[slow].read_barrier().result(WAIT_TIMEOUT)
    runner = hosts.nodes[slow]._core.fsm
    apply_next_batch = runner._apply_next_batch

    def apply_later(*arguments):
        resumed.wait(WAIT_TIMEOUT)
        return apply_next_batch(*arguments)

    def shows_lag(count):
        row = re.compile(rf"^{slow} .* s +{count} ", re.MULTILINE)
        return lambda _, output: row.search(output)

    monkeypatch.setattr(runner, "_apply_next_batch", apply_later)
    try:
        hosts.nodes[leader].barrier()
        hosts.until(follower, "raft status", shows_lag(1))
        servers = json.loads(hosts.succeed(leader, "raft status --json"))["servers"]
    finally:
        resumed.set()

    assert [(i["lag"], i["unapplied"]) for i in servers if i["id"] == slow] == [(0, 1)]
    hosts.until(follower, "raft status", shows_lag(0))


def test_the_page_loads_although_the_store_cannot_be_read(hosts, monkeypatch):
    hosts.form(1)
    monkeypatch.setattr(hosts.nodes["n1"], "store_stats", Mock(side_effect=OSError("no disk")))

    with RaftClient(hosts.socket("n1")) as client:
        response = make_page(client, is_operator=lambda _: True).test_client().get("/")

    assert (response.status_code, "Free disk space" in response.text) == (200, False)


@pytest.mark.slow
def test_a_non_voter_may_ask_the_leader_for_its_status_and_nothing_else(hosts):
    hosts.form(2)
    (other,) = hosts.followers()
    hosts.succeed(hosts.leader(), f"raft demote {other}")
    hosts.read(other, "The cluster is up and takes writes. It has no", "raft status")

    with RaftClient(hosts.socket(other)) as client:
        with pytest.raises(NotLeaderError):
            client.add_voter(other, hosts.members[other])
        with pytest.raises(NotLeaderError):
            client._request_status("snapshot", True)


def test_a_terminal_gets_whole_words_and_whole_commands(monkeypatch):
    text = "It is well-known by now.\n  1. Run `raft add n1 n1:1`, then wait."
    assert wrap(text) == text
    monkeypatch.setattr("raft.cli.cluster_output._width", lambda: 15)

    assert wrap(text).splitlines() == [
        *("It is", "well-known by", "now."),
        *("  1. Run", "     `raft add n1 n1:1`,", "     then wait."),
    ]


@pytest.mark.slow
@pytest.mark.parametrize("hangs", [False, True])
def test_the_failed_disk_of_a_former_leader_is_one_finding_on_every_host(hosts, monkeypatch, hangs):
    hosts.config = replace(hosts.config, disk_stall_timeout=2.0)
    hosts.form()
    leader, repaired = hosts.leader(), threading.Event()

    def fail(*_):
        repaired.wait(WAIT_TIMEOUT if hangs else 0)
        raise OSError("I/O error")

    def is_told(_, output):
        data = json.loads(output)
        (row,) = (each for each in data["servers"] if each["id"] == leader)
        found = [(each["kind"], each["servers"]) for each in data["findings"]]
        return (found, row["problem"], row["lag"]) == (
            [("disk_failed", [leader])],
            "needs attention",
            None,
        )

    for method in "store_logs", "set":
        monkeypatch.setattr(hosts.nodes[leader]._core.stable, method, fail)
    hosts.nodes[leader].barrier()
    try:
        for name in hosts.nodes:
            hosts.until(name, "raft status --json", is_told)
        hosts.read(leader, "This host takes no writes, because its disk", "raft status")
    finally:
        repaired.set()


@pytest.mark.timeout(9)  # less than a request's own timeout
def test_a_watch_soon_notices_that_its_node_is_gone(hosts, monkeypatch):
    monkeypatch.setattr("raft.cli.admin._NODE_WAIT_TIMEOUT", 0.05)

    with RaftClient(hosts.socket("n1")) as client, pytest.raises(EnqueueTimeoutError):
        StatusSample.collect(client)


def test_a_watch_marks_the_lines_that_do_not_fit(monkeypatch):
    monkeypatch.setenv("LINES", "4")

    assert _fit_to_terminal("a\nb\nc", has_color=False) == "a\nb\nc"
    assert _fit_to_terminal("a\nb\nc\nd", has_color=False).startswith("a\nb\n... ")
