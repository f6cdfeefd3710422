"""Test that a staging server is a voter for everything except the quorum."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from raft.cli import admin
from raft.encoding.sql_control import Action
from raft.engine.diagnostics.stats import _describe_versions
from raft.engine.versions.tracker import Versions
from raft.errors import RaftError
from raft.service.dead_servers import _longest_unreachable
from raft.sessions import ExactlyOnce
from raft.testing.script import ScriptedNode, entries
from raft.types import Configuration, Peer, Server, ServerSuffrage
from tests.unit.engine.cores import explain
from tests.unit.roles.fake_sql import (
    Machine,
    appended,
    in_command,
    stick_under_the_first_rules,
    upgraded,
)
from tests.unit.roles.mixed_versions import (
    SESSIONS,
    Led,
    Versioned,
    follower,
    program,
    running,
)


def members(kinds):
    """Return n1, n2 and so on, with "v" for each voter and "s" for each staging server."""
    suffrages = {"v": ServerSuffrage.VOTER, "s": ServerSuffrage.STAGING}
    return Configuration([Server(f"n{i}", f"n{i}:1", suffrages[k]) for i, k in enumerate(kinds, 1)])


def lead(*hosts, kinds="vvs", **options):
    led = Led(*hosts, node=ScriptedNode(members(kinds), entries(2, terms=(1,)), **options))
    led.runtime.advance(0.15)
    return led


def restart(led, host):
    led.restart(host)
    led.runtime.advance(0.15)


@pytest.mark.parametrize("third", [[program("n3", 0, 1)], []], ids=["old", "down"])
def test_a_version_waits_for_a_staging_server(third):
    led = lead(program("n2", 0, 2), *third, fsm=Versioned())
    assert led.own_version() < 2
    assert "n3" in _describe_versions(led.core)

    restart(led, program("n3", 0, 2))
    assert led.own_version() == 2


def test_staging_servers_neither_make_nor_prevent_a_majority():
    assert "too few" in Led(program("n3"), node=follower(members("vvs"))).admit(SESSIONS)
    assert Led(program("n2"), node=follower(members("vvvss"))).admit(SESSIONS) == ""


def test_a_migration_waits_for_a_staging_server():
    led = lead(upgraded("n2", 1), upgraded("n3"), fsm=ExactlyOnce(Machine(1)))
    assert appended(led) == [Versions(rules=1)]

    restart(led, upgraded("n3", 1))
    assert (Action.REHEARSE, 1) in appended(led)


def test_a_quorum_creates_the_first_schema_without_the_staging_servers():
    machine = Machine(1)
    machine.has_tables = False

    led = lead(upgraded("n2", 1), kinds="vvvss", fsm=ExactlyOnce(machine))

    assert (Action.REHEARSE, 1) in appended(led)


def test_an_abort_that_needs_all_voters_waits_for_a_staging_server(monkeypatch):
    stick_under_the_first_rules(monkeypatch)
    led = lead(in_command("n2", stuck=2), in_command("n3"), fsm=ExactlyOnce(Machine(0)))
    assert (Action.ABORT, 2) not in appended(led)

    restart(led, in_command("n3", stuck=2))
    assert (Action.ABORT, 2) in appended(led)


def test_the_first_release_waits_for_a_staging_server():
    led = lead(running("n2", "a", "pending"), program("n3"), config={"release": "a"})
    assert "Start n3 with release a" in str(led.core.release_finding)

    restart(led, running("n3", "a", "pending"))
    assert led.core.features.release.label == "a"


def test_the_leader_reports_a_staging_server_and_the_bare_quorum():
    findings = explain(lead(program("n2"), program("n3")).core)

    assert any(each.startswith("n3 has lost") for each in findings)
    assert any("one more server fails" in each for each in findings)


@pytest.mark.parametrize(("kinds", "removed"), [("vvs", ""), ("vvvs", "n4"), ("vvsv", "")])
def test_a_dead_server_is_removed_only_if_three_voters_remain(kinds, removed):
    _, *peers, last = (Peer(i.id, i.address, i.suffrage) for i in members(kinds).servers)
    node = SimpleNamespace(peers=lambda: [*peers, replace(last, last_contact=2.0)])

    assert _longest_unreachable(node, 1.0) == removed


def test_the_commands_take_a_staging_server_for_a_voter(monkeypatch):
    monkeypatch.setattr(admin, "check_new_server", lambda *_: None)
    monkeypatch.setattr(admin, "check_majority", lambda *_: None)
    removed = []
    client = SimpleNamespace(
        get_configuration=lambda: members("vvsv"),
        remove_server=lambda name, timeout: removed.append(name),
    )

    with pytest.raises(RaftError, match="run `raft demote n3`"):
        admin.add(client, SimpleNamespace(id="n3", address="n3:1", nonvoter=True))
    admin.replace(client, SimpleNamespace(old="n3", new="n4", address="n4:1"))

    assert removed == ["n3"]
