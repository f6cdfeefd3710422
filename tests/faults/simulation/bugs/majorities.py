"""Seeded bugs in the rules that let a running majority serve. Runs with `--elections` find them."""

from __future__ import annotations

from tests.faults.simulation.bugs.model import Bug, bug
from tests.patching import Change

BUGS = (
    bug(
        "rebuilt voter is taken for a wiped one",
        "0.1.0: a server that had missed the rebuild refused the longest log",
        "Incarnations.was_readmitted",
        "if known is None or self.is_distrusted(server_id):",
        "if True:",
        caught_by="tests/unit/engine/test_admission.py::test_only_a_later_admission_of_the_candidate_gets_the_vote",
    ),
    bug(
        "admission is lost in a restart",
        "the entry that added the server was compacted, or never named its data directory",
        "Admission.reset",
        "= stored, None, stored is not None",
        "= None, None, False",
        caught_by="tests/unit/engine/test_admission.py::test_it_presents_the_leaders_record_after_a_restart",
    ),
    Bug(
        "wiped voter inherits an admission",
        "a leader sends every voter its record, even one that has since lost its disk",
        (
            Change(
                "admission._find_own",
                "if (record.server_id, record.incarnation) == (own.id, own.incarnation):",
                "if record.server_id == own.id:",
            ),
            Change(
                "admission._find_own",
                "record._replace(has=NO_INDEX)",
                "record._replace(has=NO_INDEX, incarnation=own.incarnation)",
            ),
        ),
        caught_by="tests/unit/engine/test_admission.py::test_a_wiped_server_does_not_inherit_the_admission_of_its_former_disk",
    ),
    bug(
        "outdated server keeps the longest log to itself",
        "0.1.0: it neither campaigned nor voted for a shorter log",
        "request_vote.reason_not_to_campaign",
        "needs_fsm=not is_blocking",
        "needs_fsm=True",
        caught_by="tests/unit/roles/test_caretaker.py::test_it_campaigns_once_it_has_refused_shorter_logs_for_five_timeouts",
    ),
    bug(
        "outdated server campaigns at once",
        "it wins against servers that could have served without a handover",
        "request_vote.reason_not_to_campaign",
        "needs_fsm=not is_blocking",
        "needs_fsm=False",
        caught_by="tests/unit/roles/test_caretaker.py::test_it_does_not_campaign_while_it_is_in_nobodys_way",
    ),
    bug(
        "caretaker never hands over",
        "the cluster has a leader, and no command works",
        "CaretakerHandover.on_tick",
        "if ready:",
        "if False:",
        caught_by="tests/unit/roles/test_caretaker.py::test_it_hands_over_to_the_first_voter_that_catches_up",
    ),
    bug(
        "sole voter steps down after a clock step",
        "0.1.0: commands in flight failed, and the others waited for an election timeout",
        "Leader._continue_in_next_term",
        "if is_alone and",
        "if False and",
        caught_by="tests/unit/roles/test_clock_jump.py::test_commands_in_flight_succeed_in_the_next_term",
    ),
    bug(
        "non-voter hides the lagging voters",
        "0.1.0: a transfer found no successor beside a healthy read replica",
        "Peers.responsive_voters",
        "if self._core.membership.latest.has_vote(i)",
        "",
        caught_by="tests/unit/roles/test_health.py::test_a_healthy_nonvoter_does_not_hide_lagging_voters_from_a_transfer",
    ),
    bug(
        "slow vote is discarded",
        "0.2.0: no election finished if storing a vote took longer than a round",
        "Candidate._request_votes",
        "if not is_pre_vote:",
        "if False:",
        caught_by="tests/unit/roles/test_candidate.py::test_an_election_waits_for_the_vote_of_a_server_that_has_granted_the_pre_vote",
    ),
    bug(
        "wiped voter is reported to have a vote",
        "0.2.0: add_voter succeeded, and the next failure stopped all writes",
        "MembershipChanges.advance",
        "if released.is_wiped else",
        "if False else",
        caught_by="tests/unit/roles/test_held_changes.py::test_a_wiped_voter_catches_up_without_a_vote_and_then_counts",
    ),
    bug(
        "promotion names a former data directory",
        "0.2.0: a non-voter that was wiped just before its promotion did not count",
        "HeldChanges.pop_released",
        "self._peers.voters.forget(message.server_id, unless=probe.incarnation)",
        "pass",
        caught_by="tests/unit/roles/test_held_changes.py::test_a_nonvoter_that_is_wiped_just_before_its_promotion_counts",
    ),
    bug(
        "mistyped address stops the cluster",
        "hashicorp/raft and 0.2.0: the new configuration has no reachable majority",
        "HeldChanges._is_needed_for_quorum",
        "return 2 * len(",
        "return False and 2 * len(",
        caught_by="tests/unit/roles/test_held_changes.py::test_a_sole_voter_keeps_working_until_the_second_one_responds",
    ),
    bug(
        "loser of an election retries at once",
        "its next term deposes the winner before the first heartbeat",
        "Candidate._retry_early_if_lost",
        "len(heard - tally.granted) >= tally.quorum",
        "False",
        caught_by="tests/unit/roles/test_split_vote.py::test_any_other_election_lasts_for_its_timeout",
    ),
    bug(
        "early retries never slow down",
        "a server that is cut off from the leader alone floods the others with pre-votes",
        "Candidate._retry_early_if_lost",
        "now - self._began_at",
        "0.0",
        caught_by="tests/unit/roles/test_split_vote.py::test_a_server_that_is_always_refused_returns_to_the_election_timeout",
    ),
    bug(
        "standby node campaigns right after its vote",
        "it deposes the server that it has just elected",
        "Follower.on_rpc",
        "vote_age < core.config.election_timeout",
        "False",
        caught_by="tests/unit/roles/test_caretaker.py::test_a_standby_node_campaigns_at_once_only_if_it_obstructs_the_election",
    ),
)
