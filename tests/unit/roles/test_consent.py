"""Test when a leader activates a feature."""

import pytest

from raft.consensus.candidate import Candidate
from raft.consensus.configurations import ChangeKind
from raft.consensus.leader import Leader
from raft.engine.versions.tracker import Versions, parse_version_entry
from raft.errors import PeerUnreachableError
from raft.messages import (
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteResponse,
    RPCHeader,
)
from raft.shared import SharedMachine
from raft.testing.fsm import RecordingFSM
from raft.testing.manual import ManualRuntime
from raft.testing.script import ScriptedNode, entries, servers
from raft.types import RaftState
from tests.unit.roles.mixed_versions import (
    FUNCTIONS,
    PARTS,
    SESSIONS,
    TERM,
    Host,
    Led,
    Versioned,
    follower,
    program,
)

# ---- a majority ----


@pytest.mark.parametrize("needed", [SESSIONS, PARTS])
@pytest.mark.parametrize("version", [None, FUNCTIONS])
def test_a_leader_that_hears_no_majority_activates_nothing(needed, version):
    led = Led(program("n2", version), program("n3", version))

    led.silence("n2", "n3", seconds=0.025)

    assert led.core.leadership is not None
    assert led.admit(needed)


def test_the_refusal_names_the_voters_that_are_missing_for_a_majority():
    assert Led().admit(PARTS).endswith("they know raft.shared: start or repair n2, n3")


@pytest.mark.parametrize("needed", [SESSIONS, PARTS])
def test_a_voter_without_a_feature_holds_it_back_through_a_short_break_but_not_when_down(
    needed,
):
    led = Led(program("n2"), program("n3", None))

    led.silence("n3", seconds=0.03)
    assert "n3 has not said that it knows" in led.admit(needed)

    led.runtime.advance(0.1)
    assert led.admit(needed) == ""


def test_a_nonvoter_without_sessions_does_not_hold_them_back():
    node = follower(servers("n1", "n2", nonvoters=["n3"]))

    assert Led(program("n2"), program("n3", None), node=node).admit(SESSIONS) == ""


def test_a_wiped_voter_is_no_part_of_the_majority():
    assert "too few voters" in Led(program("n2", disk="empty")).admit(SESSIONS)


# ---- every voter ----


def next_term(led):
    """Return the leader's server after a restart, in the next term."""
    node = led.node.restarted(fsm=SharedMachine(RecordingFSM()), runtime=ManualRuntime())
    node.core.adopt_term(TERM + 1)
    return node


# ---- promotions and restores ----


def test_a_voter_that_was_never_heard_holds_back_only_a_version_above_4():
    led = Led(program("n2", 5))
    led.core.report = program("n1", 5).report

    assert led.admit(FUNCTIONS) == led.admit(4) == ""
    assert "n3 must respond" in led.admit(5)


def test_a_voter_of_another_wire_protocol_is_assumed_to_have_version_4():
    hosts = (Host(RPCHeader(name, f"{name}:1"), None) for name in ("n2", "n3"))
    led = Led(*hosts, node=ScriptedNode(fsm=SharedMachine()))

    assert led.admit(4) == ""
    assert "has not said that it knows" in led.admit(5)


def test_a_server_is_not_promoted_past_a_version_that_the_leader_has_yet_to_apply():
    led = Led(program("n2"), program("n3"), program("n4", 2))
    led.core.features.activate = lambda _: None
    assert led.admit(FUNCTIONS) == ""

    promotion = led.change(ChangeKind.ADD_VOTER, "n4", catch_up=True)

    assert "its program lacks version 3" in str(promotion.error(0))


@pytest.mark.parametrize(
    ("peers", "reason"),
    [
        ([], "too few voters"),
        (["n2"], None),
    ],
)
def test_a_backup_with_a_new_feature_needs_a_majority_and_no_known_objection(peers, reason):
    led = Led(*map(program, peers))
    check, _ = led.leader.hooks.upgrades.plan_restore("backup")

    led.core.features.use(Versions(shared=FUNCTIONS))

    assert reason in check() if reason else check() == ""


# ---- the application's own version ----


def elected(version):
    """Return n1 of a new cluster, elected by n2, whose state machine has `version`."""
    node = ScriptedNode(fsm=Versioned())

    def vote(call):
        header, report = program("n2", 0, version)
        if call.server_id != "n2":
            return PeerUnreachableError("down")
        if isinstance(call.request, RequestPreVoteRequest):
            return RequestPreVoteResponse(header, call.request.term, True)
        return RequestVoteResponse(header, call.request.term, True, program=report.program)

    node.transport.respond = vote
    node.start(Candidate)
    node.runtime.advance(5.0)
    assert node.core.state.role is RaftState.LEADER
    node.transport.respond = lambda _: None
    return node


@pytest.mark.parametrize("version", [0, 1, 2])
def test_a_new_cluster_begins_with_the_version_that_the_electors_of_its_leader_have(version):
    node = elected(version)
    node.start(Leader)

    logs = node.core.raft_log.entries(1, node.core.raft_log.last_index(), 1 << 20)
    assert max((parse_version_entry(log) or Versions()).own for log in logs) == version


def test_the_first_no_op_is_not_visible_without_the_first_version(monkeypatch):
    """A successor that had only the no-op would start the cluster at version 0."""
    node, batches = elected(2), []
    append = node.core.raft_log.append
    monkeypatch.setattr(
        node.core.raft_log, "append", lambda logs: batches.append(logs) or append(logs)
    )

    node.start(Leader)

    assert [parse_version_entry(log) for log in batches[0]] == [None, Versions(own=2)]


def test_the_own_version_waits_for_a_voter_that_is_silent():
    node = ScriptedNode(log=entries(2, terms=(1,)), fsm=Versioned())
    led = Led(program("n2", 0, 1), program("n3", 0, 2), node=node)
    led.silence("n3")

    led.restart(program("n2", 0, 2))
    led.runtime.advance(0.1)
    assert led.own_version() < 2

    led.restart(program("n3", 0, 2))
    led.runtime.advance(0.1)
    assert led.own_version() == 2
