"""Seeded bugs in snapshot installation, startup from a snapshot, and user restore."""

from tests.faults.simulation.bugs.model import Bug, bug
from tests.patching import Change

BUGS = (
    bug(
        "install keeps a conflicting log",
        "hashicorp/raft #697: Figure 3.13's last rules are missing (H4)",
        "SnapshotReceiver._log_contains",
        "            return self._core.raft_log.term_at(last.index) == last.term",
        "            return self._core.raft_log.term_at(last.index) > 0",
        caught_by="tests/unit/engine/test_install_snapshot.py::test_a_log_without_the_snapshots_last_entry_is_dropped_whole",
    ),
    bug(
        "start keeps a conflicting log",
        "the same after a crash between snapshot and log (H4, H24)",
        "RaftLog.is_superseded_by_snapshot",
        "        return log.term != boundary.term\n",
        "        return False\n",
        caught_by="tests/unit/engine/test_raft_log.py::test_at_start_the_log_is_kept_only_if_it_holds_the_snapshots_last_entry",
    ),
    Bug(
        "stale snapshot is installed",
        "hashicorp/raft: a snapshot that comes too late takes the place of newer entries (H4)",
        (
            Change(
                "SnapshotReceiver._is_redundant",
                "            return index <= min(core.known_committed_index(),"
                " core.raft_log.last().index)\n",
                "            return False\n",
            ),
            Change(
                "SnapshotReceiver._advance_to",
                "core.fsm.restore(meta, allow_rollback=may_go_back, ",
                "core.fsm.restore(meta, ",
            ),
        ),
        caught_by="tests/unit/engine/test_install_snapshot.py::test_a_snapshot_of_what_is_committed_is_acknowledged_and_not_installed",
    ),
    bug(
        "snapshot claims more than it holds",
        "rqlite #2747: an index is adopted that the state machine has not reached",
        "Snapshotter._write",
        'SnapshotMeta("", last.index, ',
        'SnapshotMeta("", self._log.durable_index(), ',
        caught_by="tests/unit/engine/test_snapshotter.py::test_a_snapshot_ends_at_the_last_applied_entry",
    ),
    bug(
        "start does not read the snapshot",
        "rqlite #2747: its index is adopted, its content is not",
        "FsmRunner.start_from",
        "self._machine.restore(meta, self._runtime)",
        "self._machine.set_position(meta)",
        caught_by="tests/unit/engine/test_startup.py::test_the_newest_snapshot_is_restored_and_counts_as_committed",
    ),
    bug(
        "half restored state machine goes on",
        "rqlite #2759, hashicorp/raft: a failed restore is only logged (H23)",
        "RestoreManager._restore",
        "            self._record_failure(meta, error)\n"
        "            self._report_failed_trial(error)\n"
        "            raise\n",
        "            self._machine.set_position(meta)\n",
        caught_by="tests/unit/engine/test_fsm_runner.py::test_a_restore_that_fails_poisons",
    ),
    bug(
        "backup is not tried first",
        "a snapshot that no state machine can read takes the place of the log (user restore)",
        "_begin_test_load.begin",
        "                core.fsm.restores.start_trial(trial)\n",
        "                self._on_test_load_done(current, None)\n",
        caught_by="tests/unit/roles/test_restore.py::test_a_backup_that_the_fsm_cannot_read_is_refused_and_removed",
    ),
    bug(
        "refused backup stays on the disk",
        "a restart starts from what its caller was told to have no effect (user restore)",
        "UserRestores._on_test_load_done",
        "            error = self._remove_failed_snapshot(restore.meta, error)\n",
        "            pass\n",
        caught_by="tests/unit/roles/test_restore.py::test_a_backup_that_the_fsm_cannot_read_is_refused_and_removed",
    ),
    Bug(
        "no snapshot in place of a lost one",
        "a follower that needs what its leader has lost stays out for ever",
        (
            Change(
                "LostSnapshotRecovery.on_snapshot_needed",
                "        core.snapshotter.take_now(self._on_snapshot_done)\n",
                "        pass\n",
            ),
            Change(
                "Snapshotter._should_snapshot",
                " or self._is_snapshot_missing()",
                "",
            ),
        ),
        caught_by="tests/unit/roles/test_missing_snapshot.py::test_a_snapshot_is_taken_at_once_and_then_no_more_than_now_and_then",
    ),
    bug(
        "restart forgets the members in the log",
        "configurations behind the snapshot are not read at start",
        "startup._load_log",
        "    scan_configurations(core, core.raft_log.snapshot_boundary().index + 1)\n",
        "",
        caught_by="tests/unit/engine/test_startup.py::test_a_configuration_behind_the_snapshot_is_the_latest",
    ),
    bug(
        "installed snapshot brings no members",
        "the configuration of a snapshot is not taken over (hashicorp/raft #617, H20)",
        "SnapshotReceiver._advance_to",
        "            core.membership.reset(meta.configuration_index, meta.configuration)\n"
        "            core.incarnations",
        "            core.incarnations",
        caught_by="tests/unit/engine/test_install_snapshot.py::test_the_configurations_of_a_dropped_log_are_forgotten",
    ),
    Bug(
        "user restore at a used index",
        "hashicorp/raft #159: a restore needs an index that no entry has (H26)",
        (
            Change(
                "UserRestores.begin",
                "max( core.raft_log.last_index() + _RESERVED_INDEXES,"
                " min(source.index, _MAX_SOURCE_INDEX) + 1, ),",
                "core.raft_log.last_index(),",
            ),
            Change(
                "UserRestores._check_still_valid",
                "self._core.raft_log.last_index() >= meta.index",
                "False",
            ),
        ),
        caught_by="tests/unit/roles/test_restore.py::test_a_restore_is_sent_as_uncommitted_at_an_unused_index",
    ),
    bug(
        "user restore counts at once",
        "hashicorp/raft: it shows before it is committed; its leader dies (user restore)",
        "UserRestores.begin",
        "            unsettled=True,\n",
        "            unsettled=False,\n",
        caught_by="tests/unit/roles/test_restore.py::test_a_restore_is_sent_as_uncommitted_at_an_unused_index",
    ),
    bug(
        "user restore counts at its receivers",
        "the mark of an uncommitted restore is not sent along (user restore)",
        "SnapshotSender._send",
        "                unsettled=meta.unsettled,\n",
        "                unsettled=False,\n",
        caught_by="tests/unit/roles/test_restore.py::test_a_restore_is_sent_as_uncommitted_at_an_unused_index",
    ),
    bug(
        "user restore counts after a restart",
        "the mark of an uncommitted restore is not looked at when a node starts (user restore)",
        "startup.load_state",
        "        if meta.unsettled:\n            core.pending_restore.meta = meta\n",
        "        if False:\n            core.pending_restore.meta = meta\n",
        caught_by="tests/unit/engine/test_pending_restore.py::test_a_restore_that_took_hold_outlives_a_crash",
    ),
    Bug(
        "reads show an uncommitted restore",
        "what may never have happened is read (user restore)",
        (
            Change(
                "ReadQueue.serve_confirmed",
                " and core.pending_restore.meta is None\n",
                "\n",
            ),
            Change(
                "FsmRunner._publish_restore",
                "        if not meta.unsettled:\n            self._complete_readers()",
                "        if True:\n            self._complete_readers()",
            ),
        ),
        caught_by="tests/unit/engine/test_pending_restore.py::test_readers_do_not_see_it",
    ),
    bug(
        "starting server never asks for a snapshot",
        "0.8.0: a server that restarted in a peak stayed behind until the peak had ended",
        "StartupReplay.report",
        "int(self._goal) if is_asking else NO_INDEX",
        "NO_INDEX",
        caught_by="tests/faults/simulation/test_catching_up.py::test_each_further_restart_takes_no_longer_than_the_first",
    ),
    bug(
        "snapshot covers the calls of a starting server",
        "without a session, the results of those calls are lost",
        "StartupReplay.holds_calls",
        "return self._may_skip or bool(self._incoming)",
        "return False",
        caught_by="tests/faults/simulation/test_catching_up.py::test_the_calls_of_a_starting_host_keep_their_results",
    ),
)
