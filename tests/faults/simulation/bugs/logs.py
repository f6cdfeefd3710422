"""Seeded bugs in log matching, acknowledgements, parallel log writes and corruption handling."""

from tests.faults.simulation.bugs.model import Bug, bug
from tests.patching import Change

BUGS = (
    bug(
        "acknowledged before it is stored",
        "nats-server #7564, etcd #14143: fsync after the acknowledgement (S6)",
        "append_entries._store_entries",
        '"raft.rpc.appendEntries.storeLogs", core.write)',
        '"raft.rpc.appendEntries.storeLogs", core.disk.submit)',
        caught_by="tests/unit/engine/test_append_entries.py::test_entries_are_durable_before_they_are_acknowledged",
    ),
    bug(
        "previous entry is not compared",
        "log matching is taken for granted (§5.3)",
        "append_entries._matches_previous_entry",
        "    if own_term == term:\n        return True\n",
        "    if own_term >= 0:\n        return True\n",
        caught_by="tests/unit/engine/test_append_entries.py::test_a_mismatched_previous_entry_is_rejected_with_a_hint",
    ),
    bug(
        "overlap is truncated",
        "hashicorp/raft PR #113: entries that are there and match are cut off and stored anew (H8)",
        "append_entries._new_entries",
        "        if own_term != log.term:\n            _reject_committed_conflict(",
        "        if own_term != log.term or position == 0:\n            own_term == log.term or"
        " _reject_committed_conflict(",
        caught_by="tests/unit/engine/test_append_entries.py::test_only_missing_or_conflicting_entries_are_written",
    ),
    bug(
        "conflicting suffix stays on disk",
        "the end of the log is not cut off with the first conflict (H8, H10)",
        "RaftLog.replace_suffix",
        "        elif self._suffix_replacing_store is not None:\n"
        "            self._suffix_replacing_store.replace_suffix(first, logs)\n"
        "        else:\n"
        "            self._store.delete_range(first, self._store.last_index())\n"
        "            self._store.store_logs(logs)\n",
        "        else:\n            self._store.store_logs(logs)\n",
        caught_by="tests/unit/engine/test_raft_log.py::test_a_conflicting_suffix_is_gone_afterwards",
    ),
    bug(
        "leader of the past is followed",
        "an older term is not refused (§5.1)",
        "append_entries.receive_append_entries",
        "    if request.term < core.state.term:  # §5.1: a leader of the past\n",
        "    if False:\n",
        caught_by="tests/unit/engine/test_append_entries.py::test_a_leader_with_a_stale_term_is_rejected",
    ),
    bug(
        "nothing is read anew after an error",
        "hashicorp/raft: a TODO says that the last index is then wrong (H10)",
        "store_recovery._try_reload",
        "        _reload(core, has_failed)\n    except",
        "        pass\n    except",
        caught_by="tests/unit/engine/test_append_entries.py::test_after_a_half_done_truncation_the_log_is_what_the_store_still_has",
    ),
    bug(
        "tail outlives its leadership",
        "stepping down: what was never durable still counts as the log's end",
        "RaftLog.reload",
        "else: self._recent.reset(",
        "elif self._recent.last.index <= last: self._recent.reset(",
        caught_by="tests/unit/engine/test_raft_log.py::test_a_dropped_tail_is_not_stored_and_forgotten_when_read_anew",
    ),
    bug(
        "leadership ends before its write",
        "stepping down: a write under way is not waited for",
        "Leader.leave",
        "        if not core.inbox.closed:\n            wait_for_writes(core)",
        "        if not core.inbox.closed:\n            core.raft_log.reload()",
        caught_by="tests/unit/roles/test_leader.py::test_a_batch_that_was_not_begun_when_leadership_ended_is_not_stored",
    ),
    Bug(
        "leader with a failed disk leads on",
        "hashicorp/raft #614, #503: it is the first to be elected, and cannot store (H1, H2)",
        (
            Change(
                "Leader.on_tail_write_failed",
                "        super().on_tail_write_failed(message)\n"
                "        self.step_down(StorageFailedError(f\"the leader's disk failed:"
                ' {message.error}"))\n',
                "        super().on_tail_write_failed(message)\n",
            ),
            Change(
                "Leader._check_progress",
                "        if not self.core.disk.is_healthy():",
                "        if False:",
            ),
        ),
        caught_by="tests/unit/roles/test_leader.py::test_a_leader_with_a_stalled_disk_steps_down_and_stops_its_heartbeats",
    ),
    bug(
        "commit index kept for what no quorum has",
        "the store's commit index runs ahead of what is counted (hashicorp/raft PR #613)",
        "RaftLog._stage_commit_index",
        "self._commit_tracking_store.stage_commit_index(min(commit_index, logs[-1].index))",
        "self._commit_tracking_store.stage_commit_index(logs[-1].index)",
        caught_by="tests/unit/engine/test_commit_tracking.py::test_a_leader_stores_what_a_quorum_has",
    ),
    bug(
        "heartbeat of an old leader is answered",
        "the fast path does not look at the term (T1)",
        "NodeState.try_record_heartbeat",
        "            if self.role is not RaftState.FOLLOWER or self.term != term:\n"
        "                return False\n"
        "            if self.leader != (address, leader_id):\n"
        "                return False\n",
        "            if self.role is not RaftState.FOLLOWER:\n                return False\n",
        caught_by="tests/unit/engine/test_append_entries.py::test_a_heartbeat_that_would_change_something_goes_to_the_main_thread",
    ),
    bug(
        "spoiled entries are read",
        "Jepsen NATS 2.12.1: one flipped bit is sent and applied (S5)",
        "RaftLog._read",
        "            if not log.is_intact():\n                if position == 0:",
        "            if False:\n                if position == 0:",
        caught_by="tests/unit/engine/test_raft_log.py::test_an_entry_that_the_disk_has_changed_is_found_when_read",
    ),
    bug(
        "damage is forgotten",
        "Protocol-Aware Recovery, FAST '18: a checksum error truncates, and the node votes (S7)",
        "CorruptionTracker.record_former_end",
        "        if end > self.former_end:\n",
        "        if False:\n",
        caught_by="tests/unit/engine/test_corruption.py::test_a_damaged_node_votes_by_where_its_log_once_ended",
    ),
)
