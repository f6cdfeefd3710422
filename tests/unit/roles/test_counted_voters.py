"""Test which data directories a leader counts toward its commits and reads."""

import pytest

from raft.codec import loads
from raft.consensus.inbox_messages import PeerIncarnationSeen
from raft.testing.script import servers
from raft.types import ChangeKind
from tests.unit.roles.fixtures import NOOP, TERM, LeaderHarness, failing


@pytest.fixture
def leader():
    """A leader that has recorded the disks of both followers."""
    leader = LeaderHarness(storing=["n2", "n3"])
    leader.incarnations |= {"n2": "old", "n3": "third"}
    leader.runtime.advance(0.03)
    leader.voters = leader.leader.peers.voters
    return leader


def replace_disk(leader, peer="n2"):
    leader.incarnations[peer] = "new"
    leader.runtime.advance(0.03)


def test_only_the_recorded_disk_counts_and_a_peer_that_names_none(leader):
    counted = [leader.voters.counts_for_quorum("n2", each) for each in ("old", "new", "")]

    assert counted == [True, False, True]


def test_no_disk_of_a_wiped_voter_counts(leader):
    replace_disk(leader)

    assert not leader.voters.counts_for_quorum("n2", "old")
    assert not leader.voters.counts_for_quorum("n2", "new")


def test_what_a_wiped_voter_had_acknowledged_no_longer_counts_toward_a_commit(leader):
    leader.storing.remove("n3")
    leader.shut_disk()
    leader.node.apply(b"only on n2")
    assert leader.leader.commitment.match_indexes()["n2"] == NOOP + 1

    replace_disk(leader)

    assert leader.leader.commitment.match_indexes()["n2"] == 0


def test_a_report_of_an_earlier_term_excludes_nobody(leader):
    leader.voters.on_peer_identified(PeerIncarnationSeen(TERM - 1, "n2", "new"))

    assert leader.voters.excluded == set()


def test_a_leader_that_cannot_record_a_disk_steps_down():
    leader = LeaderHarness(storing=["n2", "n3"])
    leader.node.store.before_write = failing

    replace_disk(leader)

    assert not leader.is_leading()


def test_a_removed_server_is_forgotten(leader):
    replace_disk(leader)
    assert leader.voters.knows_incarnation("n2")

    leader.change(ChangeKind.REMOVE_SERVER, "n2")

    assert not leader.voters.knows_incarnation("n2")
    assert leader.voters.excluded == set()


@pytest.mark.parametrize(
    ("server_id", "voters", "pinned"),
    [("n4", "n1 n2 n3 n4", ["n4"]), ("n4", "n1 n2 n3", []), ("n2", "n1 n2 n3", [])],
    ids=["a new voter", "a non-voter", "a voter that only moves"],
)
def test_only_an_entry_that_gives_a_vote_names_a_disk(leader, server_id, voters, pinned):
    leader.voters.on_peer_identified(PeerIncarnationSeen(TERM, "n4", "fourth"))

    pins = leader.voters.pin_incarnations(server_id, servers(*voters.split()))

    assert [each[0] for each in (loads(pins) if pins else [])] == pinned


def test_the_epoch_of_a_disk_that_does_not_count_is_not_recorded(leader):
    leader.runs["n2"] = 1 << 40
    replace_disk(leader)

    leader.runtime.advance(0.3)

    (record,) = [each for each in leader.core.incarnations.records if each.server_id == "n2"]
    assert record.incarnation == "old"
