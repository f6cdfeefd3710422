"""Test that a rebuilt voter can show that it was added again, and that a wiped one cannot."""

import pytest

from raft.codec import dumps
from raft.consensus.candidate import Candidate
from raft.consensus.disk_loss.incarnations import IncarnationVerdict
from raft.consensus.disk_loss.readmission_proof import ReadmissionProof
from raft.consensus.disk_loss.rollback_check import mark_rolled_back
from raft.messages import (
    AppendEntriesRequest,
    IncarnationRecord,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RPCHeader,
)
from raft.testing.script import ScriptedNode, configuration_entry, entries, header, servers

THREE = servers("n1", "n2", "n3")
FORMER, REBUILT, WIPED = "0a0a0a0a0a0a0a0a", "0b0b0b0b0b0b0b0b", "0c0c0c0c0c0c0c0c"
ADDED = 4  # the index of the entry that adds the rebuilt server again
REBUILD = (configuration_entry(3, 1, servers("n2", "n3")), configuration_entry(ADDED, 1, THREE))
LEADERS_OWN = IncarnationRecord("n3", "0d0d", ADDED)


def new_node():
    return ScriptedNode(log=entries(2, terms=(1,)))


def replicate(node, after, *logs, records=(), term=1):
    request = AppendEntriesRequest(header("n3"), term, after, 1, logs, records=records)
    return node.ask(request).response.success


# ---- the rebuilt server ----


def own_record(node):
    return IncarnationRecord("n1", node.core.header.incarnation, ADDED)


def presented(node):
    """Return the records of itself that the node sends when it campaigns."""
    node.play(Candidate)
    request = node.transport.calls[-1].request
    return [note for note in request.records if note.server_id == "n1"]


def admitted():
    node = new_node()
    replicate(node, 2, *REBUILD, records=(own_record(node), LEADERS_OWN))
    return node


def pinned(node):
    extensions = dumps([["n1", node.core.header.incarnation, 0]])
    return REBUILD[1]._replace(extensions=extensions, checksum=0).sealed()


def test_it_presents_the_leaders_record_after_a_restart():
    node = admitted()

    assert presented(node.restarted()) == [own_record(node)]


def test_it_presents_the_entry_that_added_it_before_that_is_committed():
    node = new_node()

    replicate(node, 2, REBUILD[0], pinned(node))

    assert presented(node.restarted()) == presented(node) == [own_record(node)]


def test_it_presents_nothing_until_it_has_the_log_up_to_its_admission():
    """It would vote for itself without the entries that its former disk has acknowledged."""
    node = new_node()
    replicate(node, 9, records=(own_record(node), LEADERS_OWN))
    assert presented(node.restarted()) == presented(node) == []

    replicate(node, 2, *REBUILD)

    assert presented(node.restarted()) == [own_record(node)]


def test_an_admission_that_was_truncated_does_not_outrank_a_later_one():
    node = admitted()

    replicate(node, 3, *entries(ADDED, terms=(2,)), term=2)

    (record,) = node.core.incarnations.records_for_election("n2", node.core.header)
    assert record.since == ADDED - 1


def test_a_wiped_server_does_not_inherit_the_admission_of_its_former_disk():
    node = new_node()

    replicate(node, 2, *REBUILD, records=(IncarnationRecord("n1", FORMER, ADDED), LEADERS_OWN))

    assert presented(node) == []


def test_a_server_that_was_rolled_back_loses_its_admission():
    node = admitted()

    mark_rolled_back(node.core, "a peer knows better")

    for each in (node, node.restarted()):
        assert each.core.incarnations.records_for_election("n2", each.core.header) == ()


# ---- a server that has missed the rebuild ----


def outdated():
    node = new_node()
    replicate(node, 2, records=(IncarnationRecord("n2", FORMER, 2, epoch=7),))
    node.core.set_leader("", "")
    return node


def n2(incarnation):
    return RPCHeader("n2", "n2:1", incarnation=incarnation)


@pytest.mark.parametrize("kind", [RequestPreVoteRequest, RequestVoteRequest])
@pytest.mark.parametrize(
    ("incarnation", "record", "granted"),
    [
        pytest.param(REBUILT, IncarnationRecord("n2", REBUILT, ADDED), True, id="rebuilt"),
        pytest.param(
            REBUILT, IncarnationRecord("n2", REBUILT, 2, epoch=8), True, id="unanimous election"
        ),
        pytest.param(WIPED, IncarnationRecord("n2", REBUILT, ADDED), False, id="wiped again"),
        pytest.param(
            WIPED, IncarnationRecord("n3", WIPED, ADDED), False, id="record of another server"
        ),
        pytest.param(
            REBUILT,
            IncarnationRecord("n2", REBUILT, 1, epoch=9),
            False,
            id="copy of an earlier disk",
        ),
    ],
)
def test_only_a_later_admission_of_the_candidate_gets_the_vote(kind, incarnation, record, granted):
    node = outdated()

    asked = node.ask(kind(n2(incarnation), 5, 9, 4, records=(record,)))

    assert asked.response.granted is granted
    assert node.core.incarnations.replaced_voters() == ([] if granted else ["n2"])


def test_a_presented_record_is_not_adopted():
    """The entry that adds the candidate may be truncated, and another disk added instead."""
    node = outdated()

    node.ask(
        RequestVoteRequest(n2(REBUILT), 5, 9, 4, records=(IncarnationRecord("n2", REBUILT, ADDED),))
    )

    assert node.core.incarnations.verdict("n2", REBUILT) is IncarnationVerdict.ANOTHER


def test_an_admission_does_not_restore_a_distrusted_leader():
    node = outdated()
    node.core.incarnations.distrust("n2")()

    asked = node.ask(
        RequestVoteRequest(n2(REBUILT), 5, 9, 4, records=(IncarnationRecord("n2", REBUILT, 9),))
    )

    assert not asked.response.granted


@pytest.mark.parametrize(("granted", "accused"), [(False, []), (True, ["n2"])])
def test_a_candidate_neither_counts_a_rebuilt_voter_nor_blames_it_for_refusing(granted, accused):
    node = outdated()
    response = RequestPreVoteResponse(
        n2(REBUILT), 1, granted, records=(IncarnationRecord("n2", REBUILT, ADDED),)
    )
    node.transport.respond = lambda call: response if call.server_id == "n2" else None

    candidate = node.play(Candidate)

    assert candidate.tally.granted == {"n1"}
    assert node.core.incarnations.replaced_voters() == accused


# ---- the record itself ----

OWN = RPCHeader("n1", "n1:1", incarnation=REBUILT)


def test_an_admission_takes_effect_only_once_the_log_matches_up_to_its_index():
    proof = ReadmissionProof()
    proof.offer([IncarnationRecord("n1", REBUILT, ADDED)], OWN)

    assert not proof.confirm(ADDED - 1)
    assert proof.to_present(OWN, ADDED) == ()
    assert proof.confirm(ADDED)
    assert proof.to_present(OWN, ADDED) == (IncarnationRecord("n1", REBUILT, ADDED),)


@pytest.mark.parametrize(
    "record", [IncarnationRecord("n1", FORMER, ADDED), IncarnationRecord("n2", REBUILT, ADDED)]
)
def test_the_record_of_another_disk_or_server_is_no_admission(record):
    proof = ReadmissionProof()

    proof.offer([record], OWN)
    proof.adopt_pin([record], OWN)

    assert (proof.offered, proof.record) == (None, None)


def test_the_admission_of_a_former_disk_is_not_presented():
    proof = ReadmissionProof()
    proof.reset(IncarnationRecord("n1", FORMER, ADDED))

    assert proof.to_present(OWN, ADDED) == ()


def test_the_latest_entry_that_admits_a_disk_counts():
    proof = ReadmissionProof()

    for index in (ADDED, ADDED + 5, ADDED + 2):
        proof.adopt_pin([IncarnationRecord("n1", REBUILT, index)], OWN)

    assert proof.record.since == ADDED + 5
