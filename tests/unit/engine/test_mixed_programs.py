"""Test that no command or snapshot reaches a program that would misread it."""

import pytest

from raft.engine.versions.tracker import Versions, VersionTracker
from raft.shared import SharedMachine
from raft.testing.fsm import RecordingFSM
from tests.unit.engine.cores import explain, leader_with
from tests.unit.roles.mixed_versions import program

SHARED = b"\0raft.shared 1\n"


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
    for name, shared in (("n2", 3), ("n3", 2)):
        core.leadership.hear(name, program=program(name, shared).report.program)
    core.features.in_use = lambda: Versions(True, 3)
    (finding,) = explain(core)
    assert finding.startswith("n3 lacks")
