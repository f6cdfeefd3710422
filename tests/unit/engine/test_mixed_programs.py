"""Test that no command or snapshot reaches a program that would misread it."""

import pytest

from raft.engine.fsm.versions import Versions, VersionTracker
from raft.messages import ForwardRequest, ForwardResponse
from raft.sessions import ExactlyOnce
from raft.shared import SharedMachine
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedNode, header
from tests.unit.engine.cores import explain, leader_with
from tests.unit.engine.transports import Capable
from tests.unit.roles.mixed_versions import program

SHARED = b"\0raft.shared 1\n"


@pytest.mark.parametrize(
    ("wrap", "heard", "command", "is_sent"),
    [
        (SharedMachine, program("n2"), SHARED, True),
        (SharedMachine, header("n2"), SHARED, False),
        (SharedMachine, program("n3"), SHARED, False),
        (SharedMachine, header("n2"), b"y", True),
        (ExactlyOnce, header("n2"), SHARED, True),
    ],
)
def test_a_new_feature_is_forwarded_only_to_a_leader_that_checks_consent(
    runtime, wrap, heard, command, is_sent
):
    node = ScriptedNode(
        fsm=wrap(RecordingFSM()), runtime=runtime, transport=Capable(runtime, "n1:1")
    )
    node.transport.respond = lambda _: ForwardResponse(heard, 1, 2)
    node.core.state.set_leader("n2", "n2:1")
    node.core.leader_client.leader_header = heard

    response = node.core.leader_client.forward(
        ForwardRequest(header("n1"), ((b"1", b"x"), (b"2", command)))
    )

    assert (len(node.transport.calls), response.refused) == ((1, ()) if is_sent else (0, (1,)))


@pytest.mark.parametrize(
    ("make", "command", "is_missing"),
    [
        (SharedMachine, b"x", True),
        (SharedMachine, SHARED, False),
        (SharedMachine, b"", False),
        (RecordingFSM, b"x", False),
        (lambda: SharedMachine(RecordingFSM()), b"x", False),
    ],
)
def test_a_server_without_the_application_recognizes_its_commands(make, command, is_missing):
    assert VersionTracker(make()).is_for_missing_application(command) == is_missing


def test_a_leader_names_a_peer_that_lacks_a_feature_in_use():
    core = leader_with(n2={}, n3={})
    core.leadership.headers = [program("n2", 3), program("n3", 2)]
    core.features.in_use = lambda: Versions(True, 3)
    (finding,) = explain(core)
    assert finding.startswith("n3 lacks")
