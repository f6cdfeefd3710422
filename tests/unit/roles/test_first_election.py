"""Test the first election check: empty servers never outvote a voter that has data."""

from types import SimpleNamespace

import pytest

from raft.consensus.candidate import Candidate
from raft.consensus.follower import Follower
from raft.encoding.refusals import Cause
from raft.errors import ClusterMismatchError, PeerUnreachableError, RemoteError, RPCTimeoutError
from raft.messages import (
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
)
from raft.testing.script import DEADLINE, ScriptedNode, entries, header, servers
from raft.types import RaftState
from tests.unit.engine.cores import explain
from tests.unit.engine.stopped_server import Site
from tests.unit.roles.elections import answers, requests

WIPED, SHORTER = Cause.CANDIDATE_LOST_DISK, Cause.LONGER_LOG
RECOVERED = ClusterMismatchError("another cluster")
DOWN = PeerUnreachableError("Connection refused")


@pytest.fixture(params=[False, True], ids=["pre-vote", "no pre-vote"])
def node(request):
    return ScriptedNode(config={"pre_vote_disabled": request.param})


def says(node, peer, result):
    """A step in which a peer answers the first request of a round. A cause is a refusal."""
    kind, response = RequestPreVoteRequest, RequestPreVoteResponse
    if node.core.config.pre_vote_disabled:
        kind, response = RequestVoteRequest, RequestVoteResponse
    if isinstance(result, Cause):
        result = response(header(peer), 1, False, cause=result)
    return answers(node, kind, **{peer: result})


def round_with(node, result):
    """The steps of a round in which the empty n2 answers before n3."""
    return says(node, "n2", True), says(node, "n3", result)


def has_won(node):
    node.runtime.run()
    if node.core.config.pre_vote_disabled:
        return node.core.state.role is RaftState.LEADER
    return bool(requests(node, RequestVoteRequest))


@pytest.mark.parametrize("refusal", [WIPED, SHORTER, RECOVERED, Cause.KNOWN_LEADER, Cause.OTHER])
def test_an_empty_majority_does_not_outvote_a_server_with_data(node, refusal):
    """A Go server gives no reason."""
    node.play(Candidate, *(*round_with(node, refusal), DEADLINE) * 4)

    assert not has_won(node)


@pytest.mark.parametrize("refusal", [WIPED, SHORTER, RECOVERED])
def test_the_finding_and_the_log_name_recover_cluster(node, refusal, caplog):
    node.play(Candidate, *round_with(node, refusal), DEADLINE)

    (finding,) = [each for each in explain(node.core) if "`recover_cluster` on n3" in each]
    assert finding in caplog.text


def test_a_rival_is_not_reported_as_having_data(node):
    node.play(Candidate, *round_with(node, Cause.ALREADY_VOTED), DEADLINE)

    assert "recover_cluster" not in str(explain(node.core))


@pytest.mark.parametrize(
    "result",
    [DOWN, RemoteError("stopping"), Cause.UNFIT_DISK, Cause.LONGER_LOG_WITHOUT_DATA],
    ids=["down", "stopping", "failed disk", "only a no-op"],
)
def test_a_new_cluster_forms_at_once_without_a_member(node, result):
    node.play(Candidate, *round_with(node, result))

    assert has_won(node)


def test_a_silent_member_delays_a_new_cluster_only_once(node):
    node.play(Candidate, says(node, "n2", True))
    assert not has_won(node)

    node.play(Candidate, DEADLINE, says(node, "n2", True))

    assert has_won(node)


def test_the_wait_begins_with_the_first_majority(node):
    alone = says(node, "n2", DOWN), says(node, "n3", DOWN), DEADLINE

    node.play(Candidate, *alone * 3, *round_with(node, WIPED))

    assert not has_won(node)


def test_a_refusal_counts_although_it_arrives_after_the_candidacy(node):
    node.play(Candidate, says(node, "n2", True))
    node.play(Follower, says(node, "n3", WIPED))

    node.play(Candidate, DEADLINE, says(node, "n2", True))

    assert not has_won(node)


def test_a_new_cluster_forms_after_its_first_leader_has_died_with_the_only_entries(node):
    node.play(Candidate, *round_with(node, SHORTER), DEADLINE, *round_with(node, DOWN))

    assert has_won(node)


@pytest.mark.parametrize("refusal", [WIPED, RECOVERED])
def test_a_survivor_may_be_stopped_for_its_recovery(node, refusal):
    node.play(Candidate, *round_with(node, refusal), *(DEADLINE, *round_with(node, DOWN)) * 3)

    assert not has_won(node)


def test_a_cluster_forms_once_the_survivor_is_empty_too(node):
    node.play(Candidate, *round_with(node, WIPED), DEADLINE, *round_with(node, True))

    assert has_won(node)


def test_a_candidate_with_data_needs_only_a_majority():
    node = ScriptedNode(log=entries(2, terms=[1]))

    node.play(Candidate, says(node, "n3", SHORTER), says(node, "n2", True))

    assert has_won(node)


@pytest.mark.parametrize(("result", "wins"), [(SHORTER, False), (RECOVERED, True), (DOWN, True)])
def test_an_empty_voter_does_not_elect_the_older_of_two_recovered_servers(result, wins):
    """A member that was not recovered has another cluster id, and must not block the others."""
    site = Site()
    site.recover(servers("n1", "n2", "n3"))
    node = site.node()

    node.play(Candidate, *round_with(node, result))

    assert has_won(node) == wins


@pytest.mark.parametrize(
    "refusal",
    [
        Cause.PROMISE,
        Cause.OLDER_TERM,
        Cause.ALREADY_VOTED,
    ],
)
def test_a_recovered_server_waits_until_a_voter_has_compared_their_logs(refusal):
    site = Site()
    site.recover(servers("n1", "n2", "n3"))
    node = site.node()

    node.play(Candidate, *round_with(node, refusal))
    assert not has_won(node)

    node.play(Candidate, *round_with(node, True))
    assert has_won(node)


def silent_rounds(node, count):
    """The steps of rounds in which n3 accepts connections, but does not respond."""
    node.core.transport._is_listening = lambda _: True
    return (*round_with(node, RPCTimeoutError("no progress")), DEADLINE) * count


def test_a_starting_voter_is_awaited_and_named(node, caplog):
    node.play(Candidate, *silent_rounds(node, 10))

    assert not has_won(node)
    (finding,) = [each for each in explain(node.core) if "for n3, which may be starting" in each]
    assert caplog.text.count(finding) == 1


def test_a_recovered_server_awaits_a_starting_voter_too():
    site = Site()
    site.recover(servers("n1", "n2", "n3"))
    node = site.node()

    node.play(Candidate, *silent_rounds(node, 3))

    assert not has_won(node)
    assert "for n3, which may be starting" in str(explain(node.core))


@pytest.mark.parametrize("result", [True, RemoteError("stopping")])
def test_the_wait_for_a_starting_voter_ends_with_its_response(node, result):
    node.play(Candidate, *silent_rounds(node, 3), *round_with(node, result))

    assert has_won(node)
    assert "may be starting" not in str(explain(node.core))


def test_a_port_that_never_responds_is_given_up_with_a_warning(node, caplog):
    node.play(Candidate, *silent_rounds(node, 2), *[DEADLINE] * 60, says(node, "n2", True))

    assert has_won(node)
    assert "may have newer data voters=n3" in caplog.text


def test_a_voter_that_has_answered_is_awaited_again_when_it_restarts(node):
    node.play(Candidate, *round_with(node, SHORTER), DEADLINE, *silent_rounds(node, 3))

    assert not has_won(node)


def test_the_refusal_of_a_server_without_a_vote_holds_nothing_back():
    node = ScriptedNode(servers("n1", "n2", "n3", nonvoters=["n4"]))
    refusal = SimpleNamespace(server_id="n4", cause=SHORTER, granted=False, is_foreign=False)
    refusal.header, refusal.members_index = header("n4"), 1

    node.core.first_election.record(refusal)

    assert node.core.first_election.accepts_majority(node.transport, has_all_responses=True)
