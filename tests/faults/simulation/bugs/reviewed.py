"""Seeded bugs that reintroduce defects found in reviews of version 0.0.2."""

from tests.faults.simulation.bugs.model import Bug, bug
from tests.patching import Change

BUGS = (
    bug(
        "whole entries behind a spoiled one are deleted",
        "2236290: nobody else may have them (entry checksums)",
        "store_recovery._end_log_before",
        "    core.raft_log.cut_off_at_corruption(corrupt_index)\n",
        "    core.log_store.delete_range(corrupt_index, last.index)\n",
        caught_by="tests/unit/engine/test_corruption.py::test_the_log_ends_before_what_is_spoiled_and_nothing_is_deleted",
    ),
    bug(
        "damaged server has no vote",
        "2236290: one flipped bit stops a cluster of two for good, two stop one of three",
        "request_vote._log_rejection",
        "    own, last =",
        '    if not core.corruption.is_intact():\n        return Refusal("log is damaged")\n'
        "    own, last =",
        caught_by="tests/unit/engine/test_corruption.py::test_a_damaged_node_votes_by_where_its_log_once_ended",
    ),
    bug(
        "backup that killed the process is tried at each start",
        "2236290: it is stored before it is tried, and the log has not given way to it",
        "startup.usable_snapshots",
        "            return meta.index < first\n",
        "            last = logs.get_log(logs.last_index())\n"
        "            return meta.index < first or last.term <= meta.term\n",
        caught_by="tests/unit/engine/test_pending_restore.py::test_a_restore_that_the_log_has_not_given_way_to_never_happened",
    ),
    bug(
        "log is compacted while a snapshot is sent",
        "2236290: a follower that needs long for a snapshot needs the next one after it, for ever",
        "Compaction.compact",
        "        elif behind:\n",
        "        elif False:\n",
        caught_by="tests/unit/roles/test_missing_snapshot.py::test_entries_after_an_in_flight_snapshot_are_not_compacted",
    ),
    bug(
        "server halts over a restore that others lack",
        "2236290: its leader lost the quorum during a restore by hand, and has to be rebuilt",
        "append_entries._matches_previous_entry",
        "        return False",
        "        if index == 0 and request.entries and request.term > unsettled.term:\n"
        "            from raft.errors import RaftInternalError\n\n"
        '            raise RaftInternalError(f"{unsettled.id} was never committed")\n'
        "        return index == 0",
        caught_by="tests/unit/engine/test_pending_restore.py::test_a_later_leader_with_its_whole_log_is_refused_until_it_sends_a_snapshot",
    ),
    bug(
        "lost snapshot keeps a server from starting",
        "2236290: the log has a gap behind the older one, though other servers have the entries",
        "startup.load_state",
        "                _repair_log_at_startup(core, meta, missing)\n",
        "                raise missing\n",
        caught_by="tests/unit/engine/test_startup.py::test_a_gap_is_filled_by_a_leader_if_there_are_other_voters",
    ),
    bug(
        "old snapshot brings old members back",
        "2236290: its configuration replaces a later one that is committed, and two leaders commit",
        "Membership.restore",
        "        if index < self.committed_index:\n            return\n",
        "",
        caught_by="tests/unit/engine/test_membership.py::test_a_snapshots_configuration_is_committed",
    ),
    bug(
        "sessions are not read with a state that was kept",
        "2236290: `ExactlyOnce` refuses on one server what the others apply",
        "Applier.resume_at",
        "        if any(self.features.supported) or self.features.release.is_used:\n",
        "        if False:\n",
        caught_by="tests/unit/engine/test_state_machine.py::test_the_sessions_of_one_that_keeps_its_state_come_from_the_snapshot",
    ),
    Bug(
        "data directory of a removed server is remembered",
        "2236290: it is added again with an empty one, and never counts; also after a demotion",
        (
            Change(
                "VoterTracker.on_configuration_change",
                "if configuration.server(i) is not None",
                "",
            ),
            Change(
                "VoterTracker.forget",
                "        self._reported_incarnations.pop(server_id, None)\n",
                "        pass\n",
            ),
        ),
        caught_by="tests/unit/roles/test_membership_changes.py::test_demoting_or_removing_a_nonvoter_forgets_its_incarnation",
    ),
    bug(
        "server with a full disk is preferred",
        "2236290: it hands leadership over, and gets it back, again and again",
        "Services.advertise_health",
        "        priority=0 if is_unhealthy else self.config.priority,\n",
        "        priority=self.config.priority,\n",
        caught_by="tests/unit/roles/test_health.py::test_it_ends_when_space_is_back_without_a_write",
    ),
    bug(
        "leader that was a non-voter is not believed",
        "2236290: for an hour, while one that nobody has heard of is believed after ten timeouts",
        "sender_check.is_trusted_sender",
        "    timeout = LEADERLESS_TRUST_TIMEOUTS * core.config.heartbeat_timeout\n",
        "    is_new = core.membership.latest.server(server_id) is None\n"
        "    timeout = (LEADERLESS_TRUST_TIMEOUTS if is_new else 3600) *"
        " core.config.heartbeat_timeout\n",
        caught_by="tests/unit/engine/test_sender_check.py::test_after_a_long_time_without_a_leader_everybody_is_believed",
    ),
    bug(
        "server of a much later term cannot join",
        "2236290: it is a thousand terms ahead, and the leader believes that of voters alone",
        "Leader.on_newer_term",
        "        if message.term == self.term and is_member and",
        "        has_vote = self.core.membership.latest.has_vote(sender)\n"
        "        is_member &= has_vote or message.newer_term <= self.term + 1000\n"
        "        if message.term == self.term and is_member and",
        caught_by="tests/unit/roles/test_leader.py::test_only_the_higher_term_of_a_member_makes_the_leader_step_down",
    ),
    bug(
        "restore that was cut short counts as done",
        "2236290: a state machine that keeps its state by itself misses a whole snapshot",
        "startup._restore_newest",
        "not core.config.no_snapshot_restore_on_start or unfinished != NO_ENTRY",
        "not core.config.no_snapshot_restore_on_start",
        caught_by="tests/unit/engine/test_startup.py::test_an_fsm_that_keeps_its_state_is_not_restored",
    ),
)
