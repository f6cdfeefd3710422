"""Seeded bugs that spread one server's fault to the others. The service simulations find them."""

from tests.faults.simulation.bugs.model import Bug, bug
from tests.patching import Change

BUGS = (
    bug(
        "reads wait for the leader's machine",
        "a state machine that hung on the leader's host stopped reads on all servers",
        "ReadQueue.serve_confirmed",
        'if read.origin in ("", core.local_id):',
        "if True:",
        caught_by="tests/unit/roles/test_forwarded.py::test_others_are_read_although_the_leader_s_state_machine_hangs",
    ),
    bug(
        "writes wait for the leader's machine",
        "commands of other servers counted until the leader had applied them",
        "forwarded_commands.complete_forwarded_commands",
        "    for apply in forwarded:\n        apply.succeed()\n"
        "    own = [each for each in committed if each[1].origin in ours]",
        "    own = committed",
        caught_by="tests/unit/roles/test_forwarded.py::test_others_write_although_the_leader_s_state_machine_hangs",
    ),
    bug(
        "leader with a late machine leads on",
        "its own callers got no answer, though other voters were well",
        "HealthHandover.on_tick",
        "self._core, self._core.is_apply_lagging()",
        "self._core, False",
        caught_by="tests/unit/roles/test_health.py::test_a_leader_with_a_lagging_fsm_transfers_leadership",
    ),
    bug(
        "late server says that it is well",
        "leadership goes round where one command is slow on all servers",
        "explain.update_advertised_health",
        "core.is_apply_lagging(0.5)",
        "False",
        caught_by="tests/unit/roles/test_health.py::test_a_leader_with_a_lagging_fsm_transfers_leadership",
    ),
    bug(
        "late server does not campaign",
        "all are at one slow command when the leader is lost, and nobody is elected",
        "request_vote.reason_not_to_lead",
        "    if not core.corruption.is_intact():",
        "    if core.is_apply_lagging() or not core.corruption.is_intact():",
        caught_by="tests/unit/roles/test_follower.py::test_a_node_with_a_lagging_fsm_still_campaigns",
    ),
    bug(
        "lateness is that of the moment",
        "a slow state machine that has just got somewhere looks well, and leadership goes round",
        "ApplyLag.measure",
        "max(self._previous_wait, now - self._tracked_since)",
        "now - self._tracked_since",
        caught_by="tests/unit/roles/test_health.py::test_a_slow_machine_that_has_just_got_somewhere_is_still_slow",
    ),
    bug(
        "full disk deletes nothing",
        "entries that a snapshot covered stayed until the next one, for which there was no room",
        "Compaction.free_disk_space",
        "if self._pending_restore.meta is not None:",
        "if True:",
        caught_by="tests/unit/roles/test_health.py::test_a_full_disk_compacts_entries_covered_by_a_snapshot",
    ),
    bug(
        "snapshot is due by entries alone",
        "a few large entries filled the disk, and then no snapshot fitted",
        "Snapshotter._should_snapshot",
        "self._has_grown(self._growth_threshold())",
        "False",
        caught_by="tests/unit/engine/test_snapshotter.py::test_a_log_that_grows_fast_does_not_wait_for_the_next_look",
    ),
    Bug(
        "failed snapshot waits for the interval",
        "found by the simulation: meanwhile the log filled the disk, and no snapshot fitted",
        (
            Change(
                "Snapshotter._exceeds_growth_threshold",
                "if applied < _MIN_GROWTH_BYTES:",
                "if applied < _MIN_GROWTH_BYTES or self.failure:",
            ),
            Change("Compaction.free_disk_space", "and self._snapshotter.failure:", "and False:"),
        ),
        caught_by="tests/unit/roles/test_health.py::test_a_snapshot_that_found_no_room_is_taken_as_soon_as_there_is_some",
    ),
    bug(
        "size of the snapshot is not known",
        "too little of the log is kept, so a peer gets one large snapshot after the other",
        "Compaction.update_size_limit",
        "meta.size",
        "0",
        caught_by="tests/unit/engine/test_snapshotter.py::test_the_retained_log_may_be_as_large_as_the_snapshot",
    ),
    bug(
        "writes wait for a backup",
        "the leader refused commands from the first byte of a backup on, though its source hung",
        "UserRestores.rejection",
        "not self.is_loading()",
        "self._current is None",
        caught_by="tests/unit/roles/test_restore.py::test_commands_succeed_while_a_backup_is_copied",
    ),
    bug(
        "tail has no bound",
        "the leader's disk hung while the others committed, and all of it stayed in memory",
        "Leader.enter",
        "        core.budget.limit_unwritten(is_on=True)\n",
        "",
        caught_by="tests/unit/roles/test_forwarded.py::test_entries_count_as_pending_bytes_until_the_leader_stores_them",
    ),
    bug(
        "old replica stops all writes",
        "the leader refused commands of sessions while any member lacked ExactlyOnce",
        "Upgrades.admit_command",
        "        appended, features = self._appended_versions, self._core.features\n",
        "        appended, features = self._appended_versions, self._core.features\n"
        "        if extensions.startswith(OPERATION_PREFIX) and any(\n"
        "            said.program and not said.program.max_sessions\n"
        "            for said in self._core.peer_reports().values()\n"
        "        ):\n"
        '            return "a server lacks ExactlyOnce"\n',
        caught_by="tests/unit/roles/test_consent.py::test_a_nonvoter_without_sessions_does_not_hold_them_back",
    ),
    bug(
        "version is raised for the leader alone",
        "a voter with the former program stops in the midst of a deployment",
        "Upgrades.on_tick",
        "known = min(",
        "known = max(",
        caught_by="tests/unit/roles/test_consent.py::test_the_own_version_waits_for_a_voter_that_is_silent",
    ),
    bug(
        "silent voter does not hold a version back",
        "rabbitmq/ra #490: a majority was enough, and the others stopped serving",
        "Upgrades.on_tick",
        "if said else 0 for said in self.consent.voter_reports().values()",
        "for said in self.consent.voter_reports().values() if said",
        caught_by="tests/unit/roles/test_consent.py::test_the_own_version_waits_for_a_voter_that_is_silent",
    ),
    bug(
        "version is never raised",
        "all servers have the new program, and go on by the old rules",
        "Upgrades.on_tick",
        "if known > used:",
        "if False:",
        caught_by="tests/unit/roles/test_consent.py::test_the_own_version_waits_for_a_voter_that_is_silent",
    ),
    bug(
        "snapshot lacks its version",
        "a server that restores it goes by the old rules",
        "VersionTracker.add_version_header",
        "if self._activated.needs_header():",
        "if False:",
        caught_by="tests/unit/engine/test_versions.py::test_a_snapshot_brings_its_version",
    ),
    bug(
        "old program restores a newer snapshot",
        "it goes on behind the entry at which it should have waited",
        "VersionTracker._check_snapshot",
        "if lacking := self._describe_lacking(needed):",
        "if lacking := False:",
        caught_by="tests/unit/engine/test_versions.py::test_a_snapshot_that_needs_more_does_not_count",
    ),
    bug(
        "old program passes a raised version",
        "it applies what follows by its old rules",
        "VersionTracker._split_batch",
        "if lacking := self._describe_lacking(needed):",
        "if lacking := False:",
        caught_by="tests/unit/engine/test_versions.py::test_a_program_applies_all_before_an_entry_that_needs_more",
    ),
    bug(
        "kept state forgets its version",
        "a start that restores no snapshot does not read the version in it",
        "Applier.resume_at",
        "if any(self.features.supported) or self.features.release.is_used:",
        "if self.features.sessions:",
        caught_by="tests/unit/engine/test_versions.py::test_a_snapshot_brings_its_version",
    ),
)
