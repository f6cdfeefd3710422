"""Test the `raft` commands that administer a running node, as operators and scripts use them."""

import json
import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import raft
from raft.backup import save_backup
from raft.bootstrap import read_config_json
from raft.cli import admin
from raft.cli.admin import EXIT_FAILED, EXIT_NO_LEADER, EXIT_OK
from raft.cli.main import _parser, main
from raft.cli.watch import StatusSample, format_table
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.errors import (
    CatchUpInProgressError,
    EnqueueTimeoutError,
    SnapshotError,
    UnsupportedProtocolError,
)
from raft.service.operations import advise_on_socket
from raft.status.findings import Finding, Kind
from raft.testing.cluster import Cluster, wait_for
from raft.testing.invariants import Invariants
from raft.transport.connection import UPGRADE_ADVICE
from raft.types import ReplicaComparison, ServerSuffrage
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count
from tests.support.spies import record_connect_timeouts


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        apply_count(cluster.leader(), 3)
        yield cluster


class Operator:
    """Runs `raft` for the node that leads when the test begins."""

    def __init__(self, address: str, output: pytest.CaptureFixture[str]) -> None:
        self.address = address
        self._output = output
        self.errors = ""

    def run(self, *arguments: str, status: int = EXIT_OK) -> str:
        """Run a command, which must end like this; return what it prints."""
        found = main(["--socket", self.address, *arguments])
        text, self.errors = self._output.readouterr()
        assert found == status, text + self.errors
        return text


@pytest.fixture
def operator(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> Iterator[Operator]:
    address = f"unix://{tmp_path}/raft.sock"
    with Endpoint(cluster.leader().node, address):
        yield Operator(address, capsys)


@pytest.mark.slow
def test_a_script_gets_the_status_as_json(cluster: Cluster, operator: Operator) -> None:
    leader = cluster.leader()

    found = json.loads(operator.run("status", "--json"))

    assert found["leader"] == {"id": leader.id, "address": leader.address}
    assert found["commit_index"] == leader.node.commit_index()
    assert {peer["suffrage"] for peer in found["peers"]} == {"voter"}
    assert json.loads(operator.run("snapshot", "--json"))["snapshot"]
    assert json.loads(operator.run("transfer", "--json"))["leader"] != leader.id


def test_every_command_takes_json() -> None:
    (commands,) = (each for each in _parser()._actions if isinstance(each.choices, dict))

    assert len(commands.choices) > 20
    assert [
        name for name, one in commands.choices.items() if "--json" not in one.format_help()
    ] == []


@pytest.mark.slow
def test_a_script_gets_changes_of_the_members_as_json(cluster: Cluster, operator: Operator) -> None:
    old, new = cluster.followers()[0], cluster.add()
    named = {"id": new.id, "address": new.address}

    def run(*arguments: str) -> Any:
        return json.loads(operator.run(*arguments, "--json"))

    assert run("add", "--nonvoter", new.id, new.address) == named | {"suffrage": "nonvoter"}
    assert run("replace", old.id, new.id, new.address) == named | {"removed": old.id}
    assert run("move", new.id, new.address) == named
    assert run("demote", new.id) == {"id": new.id, "suffrage": "nonvoter"}
    assert run("remove", new.id) == {"removed": new.id}
    assert operator.run("remove", new.id, "--json", status=EXIT_FAILED) == ""
    assert f"there is no server {new.id!r}" in json.loads(operator.errors)["error"]


@pytest.mark.slow
def test_a_script_learns_what_a_restore_has_kept(operator: Operator, tmp_path: Path) -> None:
    backup = str(tmp_path / "monday.raft")
    index = json.loads(operator.run("backup", backup, "--json"))["index"]

    found = json.loads(operator.run("restore", backup, "--json"))

    assert found["backup"]["index"] == index <= found["replaced"]["index"]
    assert [found["kept"]] == [str(path) for path in tmp_path.glob("before-*.raft")]


@pytest.mark.slow
def test_quiet_commands_print_only_problems(
    cluster: Cluster, operator: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.cli.doctor._SAMPLE_INTERVAL", 0.0)
    monkeypatch.setattr("raft.cli.doctor._SLOW_WRITE_THRESHOLD", WAIT_TIMEOUT)
    troubles: list[Finding] = []
    monkeypatch.setattr("raft.node.find_problems", lambda *_: troubles)
    backup = str(tmp_path / "monday.raft")

    for command in (["doctor"], ["status", "--json"], ["snapshot"], ["backup", backup]):
        assert (operator.run(*command, "--quiet"), operator.errors) == ("", "")

    troubles.append(Finding(Kind.DISK_SLOW, "The disk is slow."))
    assert "The disk is slow." in operator.run("doctor", "-q", status=admin.EXIT_UNHEALTHY)
    assert "The disk is slow." in operator.run("status", "-q")
    operator.run("backup", "-q", __file__, status=EXIT_FAILED)
    assert "is not a backup" in operator.errors


def test_a_comparison_that_left_a_server_out_fails(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = [ReplicaComparison(5, (), ()), ReplicaComparison(5, (), ("n3",))]
    monkeypatch.setattr(RaftClient, "compare_replicas", Mock(side_effect=found))

    assert operator.run("compare", "-q") == ""
    output = operator.run("compare", "-q", "--timeout", "200", status=EXIT_FAILED)
    first, advice = output.splitlines()
    assert first == "n3 has not answered"
    assert "incomplete" in advice
    assert "--timeout 600" in advice


@pytest.mark.slow
def test_a_health_check_learns_from_the_exit_status_that_there_is_no_leader(
    cluster: Cluster, operator: Operator
) -> None:
    leader = cluster.leader()
    operator.run("status")

    cluster.disconnect(leader)
    cluster.wait_for(lambda: not leader.node.leader_with_id()[1])

    assert json.loads(operator.run("status", "--json", status=EXIT_NO_LEADER))["leader"] is None
    operator.run("remove", "n9", status=EXIT_FAILED)
    assert operator.errors.startswith("raft: ")


def test_an_operator_sees_who_led_and_why_that_changed(
    cluster: Cluster, operator: Operator
) -> None:
    old = cluster.leader()
    new = json.loads(operator.run("transfer", "--json"))["leader"]

    events = json.loads(operator.run("history", "--json"))["events"]

    texts = [event["text"] for event in events]
    end = texts.pop(2)  # it may hear that from the one that leads now, or from its voter
    assert end in {f"{old.id} leads no longer: {i} is in a later term" for i in cluster.members}
    assert texts == [
        f"{old.id} leads, at {old.address}",
        f"{old.id} hands leadership to {new}",
        f"{new} leads, at {cluster.members[new].address}",
    ]
    assert events[0]["term"] < events[3]["term"]
    assert operator.run("history").splitlines()[3].endswith(events[3]["text"])


def test_a_write_is_timed_on_its_way(cluster: Cluster, operator: Operator) -> None:
    leader, (cut, other) = cluster.leader(), cluster.followers()
    cluster.disconnect(cut)

    found = json.loads(operator.run("ping", "--json"))

    assert found["stored"].keys() == {leader.id, other.id}
    assert 0 < found["logged"] <= min(found["stored"].values())
    assert max(found["stored"].values()) <= found["committed"] <= found["applied"]
    assert operator.run("ping").startswith("A write takes ")


def test_ping_shows_its_times_even_if_the_node_is_not_ready(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An overloaded node is not ready, and that is when an operator needs the times."""
    monkeypatch.setattr("raft.cli.admin._CATCH_UP_GRACE", 0.0)
    monkeypatch.setattr("raft.client.RaftClient.is_ready", lambda *_, **__: False)

    operator.run("ping", status=EXIT_FAILED)

    assert "A write takes " in operator.errors


@pytest.mark.slow
def test_a_server_comes_in_without_a_vote(cluster: Cluster, operator: Operator) -> None:
    new = cluster.add()

    operator.run("add", "--nonvoter", new.id, new.address)

    server = cluster.leader().node.get_configuration().result(1).server(new.id)
    assert server == new.server(ServerSuffrage.NONVOTER)
    operator.run("add", new.id, new.address)
    operator.run("add", "--nonvoter", new.id, new.address, status=EXIT_FAILED)
    assert f"{new.id} is already a voter" in operator.errors


@pytest.mark.slow
def test_a_replacement_goes_on_where_an_interrupted_one_has_ended(
    cluster: Cluster, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, old = cluster.leader(), cluster.followers()[0]
    cluster.stop(old)
    new = cluster.add()
    cluster.disconnect(new)
    begun = leader.node.add_voter(new.id, new.address, catch_up=True)

    refused: list[CatchUpInProgressError] = []
    add_voter = RaftClient.add_voter

    def add(*arguments: Any, **named: Any) -> int:
        try:
            return add_voter(*arguments, **named)
        except CatchUpInProgressError as error:  # the earlier command is still at it
            refused.append(error)
            cluster.heal(new)
            raise

    monkeypatch.setattr(RaftClient, "add_voter", add)

    said = operator.run("replace", old.id, new.id, new.address).splitlines()

    begun.result(WAIT_TIMEOUT)
    assert refused
    assert said == [
        f"{new.id} is catching up before it becomes a voter",
        f"{new.id} is a voter. Removing {old.id}",
        f"{new.id} has replaced {old.id}: now stop {old.id}, and its web server",
    ]
    members = leader.node.get_configuration().result(1)
    assert members.has_vote(new.id)
    assert members.server(old.id) is None
    assert operator.run("replace", old.id, new.id, new.address).splitlines() == said[2:]
    operator.run("replace", new.id, "n8", new.address, status=EXIT_FAILED)
    assert "run `raft remove n4` first, then add n8" in operator.errors
    operator.run("replace", "n9", "n8", "n8:1", status=EXIT_FAILED)
    assert "n9 is not a voter" in operator.errors


def test_people_see_how_far_a_new_server_is(
    cluster: Cluster, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    new = cluster.add()
    words: list[str] = []
    request_once = RaftClient._request_once

    def disconnect_after_probe(client, method, *arguments, **options):
        result = request_once(client, method, *arguments, **options)
        if method == "probe_new_server":
            cluster.disconnect(new)
        return result

    def see(text: str, **_: object) -> None:
        words.append(text)
        cluster.heal(new)

    monkeypatch.setattr(RaftClient, "_request_once", disconnect_after_probe)
    monkeypatch.setattr("raft.cli.admin.sys.stderr.isatty", lambda: True)
    monkeypatch.setattr("raft.cli.admin._PROGRESS_INTERVAL", 0.05)
    monkeypatch.setattr("raft.cli.admin.print", see, raising=False)

    operator.run("add", new.id, new.address)

    assert words[0].partition(" (")[0].endswith(" entries behind")


@pytest.mark.slow
def test_the_last_majority_cannot_be_removed(cluster: Cluster, operator: Operator) -> None:
    leader, (lost, healthy) = cluster.leader(), cluster.followers()
    cluster.stop(lost)
    cluster.wait_for(lambda: any(peer.failures for peer in leader.node.peers()))

    for command in ("remove", "demote"):
        operator.run(command, healthy.id, status=EXIT_FAILED)
        assert f"without {healthy.id} no command would work, because {lost.id}" in operator.errors

    operator.run("remove", lost.id)
    operator.run("remove", healthy.id)
    for command in ("remove", "demote"):
        operator.run(command, leader.id, status=EXIT_FAILED)
        assert f"{leader.id} is the only voter, and a cluster needs at least one" in operator.errors


@pytest.mark.slow
def test_a_mistyped_id_gets_the_same_answer_from_each_command(operator: Operator) -> None:
    for command, *rest in (["remove"], ["demote"], ["transfer"], ["move", "n9:1"]):
        operator.run(command, "n9", *rest, status=EXIT_FAILED)
        assert operator.errors.startswith("raft: there is no server 'n9': the members are ")


@pytest.mark.slow
def test_a_server_moves_and_must_answer_at_its_new_address(
    cluster: Cluster, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    moved = cluster.followers()[0]
    monkeypatch.setattr("raft.cli.admin._NEW_ADDRESS_TIMEOUT", 0.5)
    cluster.stop(moved)

    operator.run("move", moved.id, "elsewhere:1", "--yes", status=EXIT_FAILED)
    assert f"{moved.id} was moved to elsewhere:1, but does not respond" in operator.errors

    cluster.restart(moved)
    assert operator.run("move", moved.id, moved.address) == f"{moved.id} is at {moved.address}\n"
    operator.run("move", "n9", "n9:1", status=EXIT_FAILED)


@pytest.mark.slow
def test_a_server_that_answers_is_not_moved(
    cluster: Cluster, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody has confused two ids, or runs a copy of the folder of a server."""
    monkeypatch.setattr("raft.cli.admin._NODE_WAIT_TIMEOUT", 0.1)
    before = cluster.leader().node.get_configuration().result()

    for server in (cluster.followers()[0], cluster.leader()):
        operator.run("move", server.id, "clone:1", status=EXIT_FAILED)
        assert f"{server.id} still answers at {server.address}" in operator.errors

    assert cluster.leader().node.get_configuration().result() == before


@pytest.mark.slow
def test_settings_change_while_the_node_runs(cluster: Cluster, operator: Operator) -> None:
    before = operator.run("config", "get").splitlines()
    assert "trailing_logs=10240" in before

    said = operator.run("config", "set", "trailing_logs=7", "snapshot_interval=1.5").splitlines()

    assert set(said) - set(before) == {"trailing_logs=7", "snapshot_interval=1.5"}
    assert cluster.leader().node.reloadable_config().trailing_logs == 7
    assert json.loads(operator.run("config", "get", "--json"))["snapshot_interval"] == 1.5
    operator.run("config", "set", "trailing_logs=-1", status=EXIT_FAILED)
    assert "trailing_logs cannot be negative" in operator.errors
    operator.run("config", "get", "trailing_logs=8", status=EXIT_FAILED)


def test_settings_change_on_all_servers_and_who_refuses_is_named(
    cluster: Cluster, operator: Operator
) -> None:
    down, other = cluster.followers()
    operator.run("config", "set-all", "trailing_logs=7", "snapshot_interval=1.5")
    for member in cluster.members.values():
        found = member.node.reloadable_config()
        assert (found.trailing_logs, found.snapshot_interval) == (7, 1.5)

    cluster.disconnect(down)
    said = operator.run("config", "set-all", "trailing_logs=8", status=EXIT_FAILED)

    assert f"\n{down.id} has not confirmed this: " in said
    assert other.node.reloadable_config().trailing_logs == 8
    operator.run("config", "set-all", "trailing_logs=-1", status=EXIT_FAILED)
    assert other.node.reloadable_config().trailing_logs == 8


def test_a_watch_prints_lines_where_nobody_sees_a_table(
    cluster: Cluster, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, rounds = cluster.leader(), iter([b"x", b"y"])

    class Second:
        """Takes the place of the wait between two pictures; the third ends by Ctrl-C."""

        def wait(self, _: float) -> None:
            command = next(rounds, None)
            if command is None:
                raise KeyboardInterrupt
            leader.node.apply(command).result(WAIT_TIMEOUT)

    monkeypatch.setattr("raft.cli.watch._SLEEP_EVENT", Second())

    lines = operator.run("watch").splitlines()

    assert len(lines) == 3
    assert all(f" leader={leader.id} term=" in each for each in lines)
    assert " rate=0/s " in lines[0]
    assert " rate=0/s " not in lines[2]


def test_a_watch_prints_an_object_a_line(
    cluster: Cluster, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = cluster.leader()
    monkeypatch.setattr(
        "raft.cli.watch._SLEEP_EVENT.wait", Mock(side_effect=[None, KeyboardInterrupt])
    )
    with RaftClient(operator.address) as client:
        sights = [StatusSample.collect(client), EnqueueTimeoutError("no node serves")]
    monkeypatch.setattr(StatusSample, "collect", Mock(side_effect=sights))

    first, second = map(json.loads, operator.run("watch", "--json").splitlines())

    assert (first["leader"], len(first["lag"])) == (leader.id, 2)
    assert second["error"] == "no node serves"


def test_a_watch_shows_each_server_in_a_table(cluster: Cluster, operator: Operator) -> None:
    leader, cut = cluster.leader(), cluster.followers()[0]
    cluster.disconnect(cut)

    with RaftClient(operator.address) as client:
        cluster.wait_for(lambda: cut.id in client._request_status("health", False)["silent"])
        verdict, title, numbers, queues, speed, _, head, *rows = format_table(
            StatusSample.collect(client), None
        )

    assert title.startswith(f"{leader.id} leads in term ")
    assert " entries committed, 0 a second; a write to the disk of " in numbers
    assert queues == "0 entries wait for a majority, 0 for the state machine"
    assert speed.startswith("a command takes ")
    assert verdict.endswith("It has no server to spare.")
    assert head.split()[-4:] == ["ROUND", "TRIP", "ACTIVITY", "PROBLEM"]
    found = {row.split()[0]: row for row in rows[:3]}
    assert found[leader.id].split()[:3] == [leader.id, leader.address, "leader"]
    assert found[cut.id].endswith(" unreachable")
    assert rows[4].startswith(f"{cut.id} ")  # says more about it


def test_a_command_for_the_leader_names_the_host_to_run_it_on(
    cluster: Cluster, operator: Operator
) -> None:
    leader = json.loads(operator.run("transfer", "--json"))["leader"]

    operator.run("remove", cluster.followers()[0].id, status=EXIT_FAILED)

    assert operator.errors.endswith(f". Run this on the host of {leader}\n")


@pytest.mark.slow
def test_commands_for_the_leader_work_on_any_host(
    cluster: Cluster, operator: Operator, tmp_path: Path
) -> None:
    leader, (follower, other) = cluster.leader(), cluster.followers()
    operator.address = f"unix://{tmp_path}/follower.sock"
    with Endpoint(follower.node, operator.address):
        operator.run("demote", other.id)
        operator.run("add", other.id, other.address)
        cluster.disconnect(other)
        cluster.wait_for(lambda: any(peer.failures for peer in leader.node.peers()))
        operator.run("remove", follower.id, status=EXIT_FAILED)  # only the leader knows why
        assert f"without {follower.id} no command would work" in operator.errors
        assert operator.run("ping").startswith("A write takes ")
        assert operator.run("transfer", follower.id) == f"the leader is {follower.id}\n"
    assert leader.node.state().name != "LEADER"


def test_a_server_that_answers_is_not_replaced_by_another_of_its_id(
    cluster: Cluster, operator: Operator
) -> None:
    """A host that was cloned with its settings asks for that."""
    leader, (lost, healthy) = cluster.leader(), cluster.followers()
    cluster.stop(lost)
    cluster.wait_for(lambda: any(peer.failures for peer in leader.node.peers()))

    for taken in (healthy, leader):
        operator.run("add", taken.id, "clone:1", status=EXIT_FAILED)
        assert f"{taken.id} is already running at {taken.address}" in operator.errors
    assert leader.node.get_configuration().result().server(healthy.id) == healthy.server()
    operator.run("add", lost.id, "another:1", status=EXIT_FAILED)
    assert "does not answer at another:1" in operator.errors  # its id is free


def test_a_transfer_without_effect_has_failed(
    cluster: Cluster, operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, other = cluster.leader(), cluster.followers()[0]
    monkeypatch.setattr(RaftClient, "leadership_transfer", lambda *_: leader.id)

    for target in ([other.id], []):
        said = operator.run("transfer", *target, status=EXIT_FAILED)
        assert said.startswith(f"the leader is {leader.id}. The election of ")


@pytest.mark.slow
def test_the_state_of_another_cluster_comes_only_if_that_is_meant(
    cluster: Cluster, operator: Operator, tmp_path: Path
) -> None:
    backup = str(tmp_path / "staging.raft")
    with Cluster(1) as staging:
        apply_count(staging.leader(), 1, b"test")
        save_backup(staging.leader().node, backup)
        its_id = staging.leader().node.cluster_id()
    before = cluster.assert_same_state()
    cluster.invariants = Invariants()  # here others have made these entries

    operator.run("restore", backup, status=EXIT_FAILED)

    assert f"of cluster {its_id}, up to entry" in operator.errors
    assert f"of cluster {cluster.leader().node.cluster_id()}, up to" in operator.errors
    assert cluster.assert_same_state() == before
    assert "It replaces" in operator.run("restore", backup, "--yes")
    assert cluster.assert_same_state() == [b"test-0"]


@pytest.mark.slow
def test_a_wrong_restore_is_taken_back(
    cluster: Cluster, operator: Operator, tmp_path: Path
) -> None:
    backup = tmp_path / "monday.raft"
    operator.run("backup", str(backup))
    apply_count(cluster.leader(), 2, b"tuesday")
    before = cluster.assert_same_state()

    said = operator.run("restore", str(backup))
    assert cluster.assert_same_state() != before

    (kept,) = tmp_path.glob("before-*.raft")
    assert f"the previous state is in {kept}" in said
    assert "index has jumped by at least 16.7 million" in said
    assert cluster.leader().node.last_index() > 16_700_000
    operator.run("restore", str(kept))
    assert cluster.assert_same_state() == before


def test_restore_requires_yes_if_the_current_state_cannot_be_saved(
    operator: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    backup = str(tmp_path / "monday.raft")
    operator.run("backup", backup)
    full = SnapshotError("no space left")
    monkeypatch.setattr(RaftClient, "save_backup", Mock(side_effect=full))

    operator.run("restore", backup, status=EXIT_FAILED)
    assert "cannot save the current state: " in operator.errors

    assert "the previous state was not saved: " in operator.run("restore", backup, "--yes")


def test_a_backup_is_looked_at_without_a_cluster(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = str(tmp_path / "monday.raft")
    meta = save_backup(cluster.leader().node, path)

    assert main(["inspect", path]) == EXIT_OK
    assert main(["inspect", path, "--json"]) == EXIT_OK

    text, _, data = capsys.readouterr().out.partition("\n")
    assert text.startswith(f"backup is intact: {meta.size} bytes of cluster {meta.cluster_id}, up")
    assert json.loads(data)["index"] == meta.index


def test_a_new_cluster_takes_any_backup(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save_backup(cluster.leader().node, tmp_path / "monday.raft")
    address = f"unix://{tmp_path}/new.sock"
    with Cluster(1) as new, Endpoint(new.leader().node, address):
        Operator(address, capsys).run("restore", str(tmp_path / "monday.raft"))


@pytest.mark.slow
def test_the_status_can_be_read_as_a_list_of_peers(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    node = cluster.leader().node
    node.demote_voter(cluster.followers()[0].id).result(WAIT_TIMEOUT)
    with Endpoint(node, f"unix://{tmp_path}/leader.sock"):
        status = Operator(f"unix://{tmp_path}/leader.sock", capsys).run("status", "--json")

    for text in status, json.dumps(json.loads(status)["servers"]):
        (tmp_path / "peers.json").write_text(text)
        servers = read_config_json(tmp_path / "peers.json").servers
        assert set(servers) == set(node.get_configuration().result().servers)


@pytest.mark.slow
def test_a_removed_server_says_that_its_backup_may_be_old(
    cluster: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Else a nightly job on its host would write the same state for months."""
    removed = cluster.followers()[0]
    wait_for(lambda: removed.node.last_index() == cluster.leader().node.last_index())
    cluster.leader().node.remove_server(removed.id).result(WAIT_TIMEOUT)
    wait_for(lambda: not removed.node.leader_with_id()[1])
    with Endpoint(removed.node, f"unix://{tmp_path}/removed.sock"):
        operator = Operator(f"unix://{tmp_path}/removed.sock", capsys)

        text = operator.run("backup", f"{tmp_path}/old.raft", status=EXIT_NO_LEADER)
        assert "No leader is known here, so the backup may be stale" in text
        assert (tmp_path / "old.raft").exists()

        operator.run("remove", cluster.leader().id, status=EXIT_FAILED)
        assert "No leader is known here: run `raft doctor` to find the cause" in operator.errors


@pytest.mark.parametrize(
    ("token", "listen", "told"),
    [
        ("", "127.0.0.1:0", "RAFT_WEB_TOKEN is not set"),
        ("short", "127.0.0.1:0", "RAFT_WEB_TOKEN has 5 characters"),
        ("long enough for it", "127.0.0.1:port", "cannot listen at 127.0.0.1:port: "),
    ],
)
def test_a_page_that_cannot_be_served_has_no_address(
    operator: Operator, monkeypatch: pytest.MonkeyPatch, token: str, listen: str, told: str
) -> None:
    pytest.importorskip("waitress")
    monkeypatch.setenv("RAFT_WEB_TOKEN", token)

    assert operator.run("web", "--listen", listen, status=EXIT_FAILED) == ""
    assert operator.errors.startswith(f"raft: {told}")


def test_a_setting_without_a_value_is_told_how_to_give_one(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit):
        main(["config", "set", "election_timeout"])
    assert "'election_timeout': expected name=value, where " in capsys.readouterr().err


def test_the_version_is_told(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["--version"])
    assert ended.value.code == 0
    assert capsys.readouterr().out == f"raft-threads {raft.__version__}\n"


@pytest.mark.parametrize(
    ("reason", "advice"),
    [
        (ConnectionRefusedError(111, "Connection refused"), "Start the node"),
        (FileNotFoundError(2, "No such file or directory"), "Start the node"),
        (
            PermissionError(13, "Permission denied"),
            "Run this command as the user that runs the node",
        ),
        (
            TimeoutError("no progress on the connection in time"),
            "The node may be overloaded or stuck",
        ),
    ],
)
def test_only_a_service_that_does_not_run_is_to_be_started(reason: OSError, advice: str) -> None:
    with RaftClient("/nowhere/x") as client:
        said = advise_on_socket(client._no_node_error(reason))

    assert said.startswith(f"no node serves unix:///nowhere/x: {reason}. {advice}")


def test_a_node_of_another_version_is_not_called_overloaded() -> None:
    cause = UnsupportedProtocolError(f"no common protocol version. {UPGRADE_ADVICE}")
    with RaftClient("/nowhere/x") as client:
        error = client._no_node_error(cause)

    assert advise_on_socket(error) == f"no node serves unix:///nowhere/x: {cause}"


@pytest.mark.parametrize(
    "arguments",
    [
        ["status"],
        ["status", "--socket", "n1:7000"],
        ["fly"],
        ["config", "set", "colour=red"],
        ["config", "set", "trailing_logs=many"],
    ],
)
def test_wrong_arguments_have_a_status_of_their_own(
    arguments: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("RAFT_SOCKET", raising=False)
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    assert ended.value.code == 2


@pytest.mark.slow
def test_arguments_that_would_be_ignored_are_usage_errors(
    cluster: Cluster, operator: Operator, capsys: pytest.CaptureFixture[str]
) -> None:
    before = cluster.leader().node.reloadable_config()
    other = "--socket", "unix:///other.sock"

    for arguments, told in [
        (["config", "set", "priority=1", "priority=2"], "values for priority: 1 and 2"),
        ([*other, "config", "set", "priority=1"], "give one --socket"),
        (["shared", "--free", "lock/a", "lock/b"], "lock/b was also given"),
        (["inspect", __file__, "--log"], "a backup has no log"),
        (["inspect", ".", "--log", "--quiet"], "mutually exclusive"),
    ]:
        with pytest.raises(SystemExit, match="2"):
            main(["--socket", operator.address, *arguments])
        assert told in capsys.readouterr().err

    assert cluster.leader().node.reloadable_config() == before
    assert main([*other, "status", "--socket", operator.address]) == EXIT_OK  # after an alias


@pytest.mark.parametrize("command", ["status", "transfer", "snapshot", "ping"])
def test_a_command_ends_soon_where_no_node_runs(
    command: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raft.cli.admin._NODE_WAIT_TIMEOUT", 0.1)
    timeouts = record_connect_timeouts(monkeypatch)

    assert main([command, "--socket", f"unix://{tmp_path}/none.sock"]) == EXIT_FAILED

    assert max(timeouts) <= 0.1
    assert "no node serves" in capsys.readouterr().err


HEAP = 64 << 20  # what glibc reserves for each further heap; the part in use comes first
THREADS_THAT_ALLOCATE = """
import sys, threading
from itertools import pairwise
from raft.util.system import limit_malloc_arenas
if sys.argv[1] == "one":
    limit_malloc_arenas()
gate = threading.Barrier(9)
def allocate():
    data = bytes(100_000)
    gate.wait()
    gate.wait()
for _ in range(8):
    threading.Thread(target=allocate).start()
gate.wait()
areas = [line.split()[:2] for line in open("/proc/self/maps")]
gate.wait()
ends = [[int(end, 16) for end in area.split("-")] for area, _ in areas]
reserved = [rights == "---p" for _, rights in areas]
print(sum(r and b[1] - a[0] == %d for (a, b), r in zip(pairwise(ends), reserved[1:])))
""".replace("%d", str(HEAP))


@pytest.mark.slow
@pytest.mark.skipif(
    platform.libc_ver()[0] != "glibc", reason="only glibc gives threads heaps of their own"
)
def test_a_served_node_has_one_heap() -> None:
    """With a heap for each thread, a process grew for hours."""

    environment = {name: v for name, v in os.environ.items() if name != "MALLOC_ARENA_MAX"}

    def heaps(how_many: str) -> int:
        command = [sys.executable, "-c", THREADS_THAT_ALLOCATE, how_many]
        done = subprocess.run(command, env=environment, capture_output=True, check=True, timeout=30)
        return int(done.stdout)

    assert heaps("one") == 0
    assert heaps("many") > 0
