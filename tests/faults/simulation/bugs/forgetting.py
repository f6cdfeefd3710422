"""Seeded bugs that are triggered by a server's data loss. The data-loss simulations find them."""

from __future__ import annotations

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "older copy is not noticed",
        "8be7f14: a machine was set back, and its vote elected one that lacked writes",
        "Epochs.is_unknown",
        "return bool(epoch) and epoch not in epochs and not is_too_old",
        "return False",
        caught_by="tests/unit/engine/test_epochs.py::test_a_directory_knows_its_own_runs_however_old_they_are",
    ),
    bug(
        "older copy votes as before",
        "it is named on every host, and still decides an election",
        "rollback_check.mark_rolled_back",
        "incarnation = new_incarnation(core.runtime)",
        "incarnation = core.header.incarnation",
        caught_by="tests/unit/engine/test_epochs.py::test_a_copy_answers_from_another_incarnation_at_once_and_for_good",
    ),
    bug(
        "runs begin only at starts",
        "the copy of a machine that has not restarted since has the run that all know",
        "Epochs.advance_if_due",
        "if term != of_term or is_over:",
        "if of_term == NO_TERM:",
        caught_by="tests/unit/engine/test_epochs.py::test_a_run_begins_with_each_start_and_each_leader_but_not_without_one",
    ),
    bug(
        "only the leader knows the runs",
        "it is lost, and nobody who is left can tell the copy what it is",
        "VoterTracker.on_tick",
        "        self._broadcast_if_changed()\n",
        "",
        caught_by="tests/unit/engine/test_epochs.py::test_a_leader_spreads_runs_and_reminds_each_voter_of_what_it_has",
    ),
    bug(
        "only voter asks nobody",
        "8be7f14: a copy of the first server led alone, beside its cluster",
        "StartupProbe.__init__",
        "if core.is_alone() and has_just_started and",
        "if False and",
        caught_by="tests/unit/roles/test_startup_probe.py::test_it_does_not_lead_beside_a_cluster_that_starts_later_nor_after_a_restart",
    ),
    bug(
        "only voter does not wait for who starts later",
        "after a power cut nobody listens yet, and that is taken for an answer",
        "VoteSender._run",
        "replace(vote, members_index=None, is_unreachable=is_unreachable(error))",
        "vote",
        caught_by="tests/unit/roles/test_startup_probe.py::test_it_does_not_lead_beside_a_cluster_that_starts_later_nor_after_a_restart",
    ),
    bug(
        "emptied one of two never counts",
        "8be7f14: once the other one had restarted, nobody led any more",
        "Incarnations.verdict",
        "if record is None or self._quorum_needs_all_voters():",
        "if record is None:",
        caught_by="tests/unit/engine/test_incarnations.py::test_of_two_voters_either_may_come_back_empty_also_after_a_restart",
    ),
    bug(
        "third voter is added behind the back of one",
        "that one counts the other, which has come back empty, and both lack writes",
        "Commitment._recalculate",
        "index = min(index, both)",
        "pass",
        caught_by="tests/unit/roles/test_membership_changes.py::test_a_third_server_gets_its_vote_only_once_both_others_have_the_entry",
    ),
    bug(
        "damaged one of two refuses the whole one",
        "8be7f14: one flipped bit, and two servers had no leader",
        "request_vote._has_all_committed_entries",
        "not core.corruption.is_intact()",
        "False",
        caught_by="tests/unit/engine/test_corruption.py::test_of_two_voters_the_whole_one_can_lead_though_its_log_is_shorter",
    ),
    bug(
        "damaged entry is taken for one of the latest term",
        "8be7f14: after an orderly stop the damaged server refused a log as long as its own",
        "HardState.max_term_at",
        "return self.log_end.term if index <= self.log_end.index else self.term",
        "return self.term",
        caught_by="tests/unit/engine/test_corruption.py::test_a_damaged_last_entry_is_not_taken_for_one_of_a_term_that_began_after_it",
    ),
    bug(
        "lost members keep a server from starting",
        "8be7f14: without entry 1, or its snapshots, it took itself for the only voter",
        "store_recovery.has_other_voters",
        "record.since > index or not members.servers",
        "False",
        caught_by="tests/unit/engine/test_corruption.py::test_a_server_that_has_lost_the_members_knows_by_its_notes_that_there_are_others",
    ),
    bug(
        "removal that ends the cluster is made",
        "8be7f14: just after an election, or when two asked at once",
        "MembershipChanges._quorum_loss_reason",
        "if not silent or 2 * len(silent) < len(remaining):",
        "if True:",
        caught_by="tests/unit/roles/test_membership_changes.py::test_a_change_is_refused_after_which_no_majority_answers",
    ),
)
