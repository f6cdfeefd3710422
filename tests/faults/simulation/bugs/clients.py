"""Seeded bugs in the command outcomes and read results that clients receive."""

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "lost command is called not applied",
        "hashicorp/raft #561, consul #2893: an unknown outcome looks like a refusal",
        "Leader.abandon",
        "self.inflight.fail_all(lost)",
        "self.inflight.fail_all(self.core.not_leader_error())",
        caught_by="tests/unit/roles/test_leader.py::test_a_failed_write_makes_the_leader_step_down_with_unknown_outcomes",
    ),
    bug(
        "command aborted by a restore is called not applied",
        "hashicorp/raft #561: an unknown outcome looks like a refusal",
        "Leader._abort_pending_for_restore",
        'AbortedByRestoreError("aborted: a snapshot is being restored")',
        'RestoreInProgressError("a snapshot is restored")',
        caught_by="tests/unit/roles/test_restore.py::test_a_restore_leaves_the_outcome_of_a_pending_command_unknown",
    ),
    bug(
        "answered before it is committed",
        "a caller hears of success when its entry is dispatched",
        "Leader.dispatch",
        "            apply.future.set_index(index)\n",
        "            apply.future.set_index(index)\n            apply.succeed(index)\n",
        caught_by="tests/unit/roles/test_leader.py::test_the_leaders_match_index_advances_only_after_its_write",
    ),
    bug(
        "read confirmed by an earlier round",
        "etcd #20418; hashicorp/raft's VerifyLeader: what was sent before counts (H11)",
        "HeartbeatSender.run",
        "            if response.success and sequence >",
        "            sequence = context.verify_sequence()\n"
        "            if response.success and sequence >",
        caught_by="tests/unit/engine/test_heartbeat.py::test_a_round_that_began_before_the_request_confirms_nothing",
    ),
    bug(
        "read without asking anybody",
        "a leader takes its own word for leading (rqlite PR #1950)",
        "Verifications.pop_confirmed",
        "self.sequence if server.id == local_id else self._acked_sequence(server.id, counts)",
        "self.sequence",
        caught_by="tests/unit/roles/test_reads.py::test_the_contact_that_keeps_the_lease_confirms_no_read",
    ),
    bug(
        "read before the term's no-op",
        "etcd #7331, redisraft PR #22: a new leader does not know yet what is committed (H12)",
        "ReadQueue.serve_confirmed",
        "            is_known = committed >= self._start_index and core.pending",
        "            is_known = core.pending",
        caught_by="tests/unit/roles/test_reads.py::test_a_read_waits_for_an_entry_of_the_own_term",
    ),
    bug(
        "read before it is applied",
        "the state machine is read before it has got to the commit index",
        "ReadQueue.serve_confirmed",
        "                core.fsm.notify_when_applied(committed, read.future)\n",
        "                read.future.respond(committed)\n",
        caught_by="tests/unit/roles/test_reads.py::test_a_read_waits_until_the_fsm_has_applied",
    ),
)
