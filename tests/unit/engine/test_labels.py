"""Test what a server does at the entries that open and seal a release."""

import pytest

from raft.engine.fsm.state_machine import Applier
from raft.engine.releases.labels import (
    ENTRY_PREFIX,
    SEALED,
    Opening,
    OtherReleaseError,
    ReleaseTracker,
)
from raft.engine.versions.tracker import VersionTracker, make_release_entry
from raft.errors import NotAppliedError, OutcomeUnknownError
from raft.futures import ObjectBarrier, ReadFuture
from raft.snapshots import InmemSnapshotStore
from raft.testing.fsm import RecordingFSM
from raft.testing.script import ScriptedNode
from raft.types import NO_INDEX, Log, LogType

OPENING, SEAL = (make_release_entry(ENTRY_PREFIX + each) for each in (b"old", b"- old"))
COMMAND, BARRIER = (LogType.COMMAND, b"tea", b""), (LogType.BARRIER, b"", b"")


def apply(release, *entries):
    """Apply entries of term 1 to a new machine. Return its commands, and the results."""
    fsm, results = RecordingFSM(), []
    machine = Applier(
        fsm, InmemSnapshotStore(), None, features=VersionTracker(fsm, release=release)
    )
    logs = [Log(index, 1, *entry) for index, entry in enumerate(entries, 1)]
    while len(results) < len(logs):
        results += machine.apply(machine.next_batch(logs[len(results) :]))
    return fsm.commands(), results


def test_a_command_after_the_seal_is_skipped_and_its_caller_gets_an_error():
    commands, (*_, skipped, barrier) = apply(ReleaseTracker("old"), OPENING, SEAL, COMMAND, BARRIER)

    assert (commands, barrier) == ([], None)
    assert isinstance(skipped.error, OutcomeUnknownError)


def test_a_follower_of_the_open_release_applies_the_seal_of_its_leader():
    release = ReleaseTracker("old")

    apply(release, OPENING, COMMAND, SEAL)

    assert (release.label, release.sealed) == (SEALED, "old")


def test_a_state_that_was_taken_over_counts_only_if_its_own_server_seals_it():
    def take_over(led_term):
        release = ReleaseTracker("new")
        release.takes_over_upto, release.led_term = 2, led_term
        apply(release, OPENING, BARRIER, SEAL)
        return release.label

    assert take_over(led_term=1) == SEALED
    with pytest.raises(OtherReleaseError, match="entry 3 belongs to release old"):
        take_over(led_term=2)


def test_only_a_server_of_the_first_release_keeps_the_state_with_which_that_begins():
    own, other = [], []

    apply(ReleaseTracker("old", on_opening=own.append), COMMAND, OPENING)
    with pytest.raises(OtherReleaseError):
        apply(ReleaseTracker("new", on_opening=other.append), COMMAND, OPENING)

    assert (own, other) == ([Opening(2, "old", NO_INDEX, "")], [])


# ---- reads on a server that stands by ----


def standing_by(*, follows_snapshots):
    node = ScriptedNode(log=[Log(2, 1, *OPENING).sealed()], config={"release": "new"})
    node.core.features.release.follows_snapshots = follows_snapshots
    node.core.fsm.commit(2)
    node.runtime.run()
    return node


def test_only_a_reader_of_the_object_waits_for_the_next_snapshot_of_the_leader():
    node = standing_by(follows_snapshots=True)
    reader, other = ObjectBarrier(node.host), ReadFuture(node.host)

    node.core.fsm.notify_when_applied(2, reader)
    node.core.fsm.notify_when_applied(2, other)

    assert not reader.done()
    assert isinstance(other.exception(0), NotAppliedError)


@pytest.mark.parametrize(
    ("leader", "advice"), [("n2", "on the host of n2"), ("n1", "belongs to release old")]
)
def test_a_refused_read_is_referred_to_the_leader_unless_this_server_leads(leader, advice):
    node = standing_by(follows_snapshots=False)
    node.core.state.set_leader(leader, f"{leader}:1")

    node.core.fsm.notify_when_applied(2, read := ReadFuture(node.host))

    assert advice in str(read.exception(0))
