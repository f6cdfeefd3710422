"""Seeded bugs in membership changes and server identity."""

from tests.faults.simulation.bugs.model import Bug, bug
from tests.patching import Change

BUGS = (
    bug(
        "two changes at a time",
        "a change begins before the one before is committed (§4.1)",
        "Leader._may_change_membership",
        "        is_ready = core.membership.is_stable() and core.state.commit_index >="
        " self.start_index\n",
        "        is_ready = core.state.commit_index >= self.start_index\n",
        caught_by="tests/unit/roles/test_leader.py::test_a_change_waits_until_the_one_before_is_committed",
    ),
    bug(
        "change before an entry of the term",
        "raft-dev 2015; braft #182, copycat #23: a change before the term's no-op (H27)",
        "Leader._may_change_membership",
        "        is_ready = core.membership.is_stable() and core.state.commit_index >="
        " self.start_index\n",
        "        is_ready = core.membership.is_stable()\n",
        caught_by="tests/unit/roles/test_leader.py::test_a_change_waits_for_the_no_op_of_the_own_term",
    ),
    bug(
        "old majority commits a change",
        "a configuration is not in force when it is appended (§4.1)",
        "MembershipChanges._append_configuration",
        "        self._commitment.set_configuration(configuration, index)\n",
        "",
        caught_by="tests/unit/roles/test_leader.py::test_a_change_counts_by_its_own_majority_as_soon_as_it_is_appended",
    ),
    bug(
        "cluster id is not stored",
        "a server forgets in a restart whose data it has (H29)",
        "Core.adopt_cluster_id",
        'self.write( "cluster id",'
        " lambda: self.stable.set(CLUSTER_ID_KEY, sender_cluster_id.encode()) )",
        "pass",
        caught_by="tests/unit/engine/test_append_entries.py::test_a_node_without_a_cluster_takes_its_leaders_before_it_acknowledges",
    ),
    bug(
        "answer of another server counts",
        "after an address moved one machine answers for two (law of the wire)",
        "delivery.check_server",
        "    if wanted and actual and wanted != actual:\n",
        "    if False:\n",
        caught_by="tests/unit/transport/test_delivery.py::test_a_server_with_another_id_is_refused",
    ),
    bug(
        "every server that claims to lead is followed",
        "Consul and Nomad, 2021: any certificate of the authority could replace the log",
        "Role.check_sender",
        "            check_leader(core, request)\n",
        "            pass\n",
        caught_by="tests/unit/engine/test_sender_check.py::test_a_server_that_cannot_lead_changes_nothing",
    ),
    bug(
        "non-voter raises the term",
        "its request for a vote deposes the leader, though it gets none",
        "request_vote._candidate_rejection",
        "    if not is_trusted_sender(core, candidate.id):\n",
        "    if core.membership.latest.server(candidate.id) is None:\n",
        caught_by="tests/unit/engine/test_request_vote.py::test_a_nonvoter_gets_no_vote_and_cannot_raise_the_term",
    ),
    bug(
        "anybody hands leadership over",
        "a stranger's TimeoutNow makes a follower depose the leader (3.10)",
        "request_vote.receive_timeout_now",
        "    if not leader_id or request.header.id != leader_id:\n",
        "    if False:\n",
        caught_by="tests/unit/engine/test_sender_check.py::test_only_the_leader_hands_leadership_over",
    ),
    bug(
        "unknown leader is never followed",
        "a server that missed changes of the membership is shut out for good (4.1)",
        "sender_check.is_trusted_sender",
        "    return is_known_voter(core, server_id) or core.state.leaderless_seconds() > timeout\n",
        "    return is_known_voter(core, server_id)\n",
        caught_by="tests/unit/engine/test_sender_check.py::test_after_a_long_time_without_a_leader_everybody_is_believed",
    ),
    bug(
        "truncated configuration stays",
        "members are not rolled back with the log (H27)",
        "append_entries._store_entries",
        "        members.truncate(first)\n",
        "",
        caught_by="tests/unit/engine/test_append_entries.py::test_a_truncated_configuration_is_rolled_back",
    ),
    Bug(
        "transfer flag outlives leadership",
        "hashicorp/raft #696: no more writes when that node leads again (H3)",
        (
            Change(
                "LeadershipTransfers.on_leadership_lost",
                "        if current is None:\n            return\n        if current.phase",
                "        if current is None:\n            return\n"
                "        self._core.fsm.is_transferring = True\n        if current.phase",
            ),
            Change(
                "LeadershipTransfers.rejection",
                "        if self._current is None:\n            return None\n"
                "        return LeadershipTransferInProgressError",
                "        if not (self._current or hasattr(self._core.fsm, 'is_transferring')):\n"
                "            return None\n        return LeadershipTransferInProgressError",
            ),
        ),
        caught_by="tests/unit/roles/test_transfer.py::test_a_server_that_leads_again_after_a_transfer_accepts_commands",
    ),
)
