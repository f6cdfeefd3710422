"""Seeded bugs in the commit rule, including how the leader counts its own disk writes."""

from tests.faults.simulation.bugs.model import Bug, bug
from tests.patching import Change

BUGS = (
    bug(
        "commit by counting in an old term",
        "thesis, Figure 3.7; logcabin #44 (H30)",
        "Commitment._recalculate",
        "        if index <= self.commit_index or index < self._start_index:",
        "        if index <= self.commit_index:",
        caught_by="tests/unit/engine/test_commitment.py::test_entries_of_earlier_terms_do_not_commit_by_counting",
    ),
    bug(
        "commit over unsorted progress",
        "openraft #1802: the quorum is computed over an unsorted list (H30)",
        "commitment.majority_index",
        "sorted(match_indexes)",
        "list(match_indexes)",
        caught_by="tests/unit/engine/test_commitment.py::test_the_quorum_index_is_the_highest_that_a_majority_has",
    ),
    bug(
        "leader that commits nothing leads on",
        "heartbeats pass where entries do not (an MTU that nobody tells): nobody else has a try",
        "CommitStallDetector.on_tick",
        "        if self._stalled_seconds < core.config.commit_stall_timeout:",
        "        if True:",
        caught_by="tests/unit/roles/test_commit_stall.py::test_a_leader_that_cannot_commit_steps_down_and_says_why",
    ),
    bug(
        "heartbeats count as progress",
        "the same: that something is answered is taken for getting on",
        "CommitStallDetector.on_tick",
        "        if self._check_progress(commit_index) or not is_waiting or core.is_alone():",
        "        if not is_waiting or is_alone or self._peers.last_contacts():",
        caught_by="tests/unit/roles/test_commit_stall.py::test_a_voter_that_has_the_entry_shows_no_progress",
    ),
    bug(
        "half of an even cluster commits",
        "a quorum that is rounded the wrong way",
        "commitment.majority_index",
        "(len(match_indexes) - 1) // 2",
        "len(match_indexes) // 2",
        caught_by="tests/unit/engine/test_commitment.py::test_the_quorum_index_is_the_highest_that_a_majority_has",
    ),
    bug(
        "follower commits what it has",
        "hashicorp/raft: up to its own last index, not to what the request has shown (H9)",
        "append_entries.receive_append_entries",
        "    commit = min(request.leader_commit, request.prev_log_index + len(request.entries))",
        "    shown = request.prev_log_index + len(request.entries)\n"
        "    commit = min(request.leader_commit, max(shown, core.raft_log.last_index()))",
        caught_by="tests/unit/engine/test_append_entries.py::test_only_what_the_request_has_shown_to_match_is_committed",
    ),
    bug(
        "own match moves at once",
        "commit ahead of the disk: the leader counts before its own disk has the entry"
        " (thesis 10.2.1, gone wrong)",
        "Leader.dispatch",
        "        core.raft_log.append(logs)\n",
        "        core.raft_log.append(logs)\n        self.commitment.match(core.local_id, index)\n",
        caught_by="tests/unit/roles/test_leader.py::test_the_leaders_match_index_advances_only_after_its_write",
    ),
    bug(
        "own match counts the tail",
        "commit ahead of the disk: a write that has returned counts for what came after it",
        "Leader._on_tail_written",
        "            self.commitment.match(self.core.local_id, self.core.raft_log.durable_index())",
        "            self.commitment.match(self.core.local_id, self.core.raft_log.last_index())",
        caught_by="tests/unit/roles/test_leader.py::test_a_write_does_not_count_for_entries_that_were_appended_during_it",
    ),
    bug(
        "own match moves though the write failed",
        "commit ahead of the disk: a failed write counts (H2)",
        "Leader._on_tail_written",
        "            self.core.inbox.post(TailWriteFailed(write.error))\n        else:\n"
        "            self.commitment.match(self.core.local_id, self.core.raft_log.durable_index())",
        "            self.commitment.match(self.core.local_id, self.core.raft_log.last_index())\n"
        "            self.core.inbox.post(TailWriteFailed(write.error))\n"
        "        else:\n"
        "            self.commitment.match(self.core.local_id, self.core.raft_log.durable_index())",
        caught_by="tests/unit/roles/test_leader.py::test_a_failed_write_does_not_count_toward_a_majority",
    ),
    Bug(
        "sent counts as stored",
        "a match is reported when the request leaves, not with its answer",
        (
            Change(
                "PeerReplicator._send",
                "        try:\n            window.pipeline.append_entries(request)\n",
                "        self._context.commitment.match(self._server.id, last, self)\n"
                "        try:\n            window.pipeline.append_entries(request)\n",
            ),
        ),
        caught_by="tests/unit/engine/test_replication.py::test_an_entry_counts_only_once_the_peer_has_acknowledged_it",
    ),
    Bug(
        "learners count for a majority",
        "non-voters count like voters (hashicorp/raft #477 and others, H14)",
        (
            Change(
                "Commitment.__init__",
                "{s.id: NO_INDEX for s in configuration.voters()}",
                "{s.id: NO_INDEX for s in configuration.servers}",
            ),
            Change(
                "Commitment.set_configuration",
                "self._match = {s.id: self._match.get(s.id, NO_INDEX) for s in"
                " configuration.voters()}",
                "self._match = {s.id: self._match.get(s.id, NO_INDEX) for s in"
                " configuration.servers}",
            ),
        ),
        caught_by="tests/unit/roles/test_leader.py::test_nonvoters_do_not_make_a_majority",
    ),
    bug(
        "uncommitted entries are applied",
        "the FSM follows the log, not the commit index",
        "FsmRunner._applicable_index",
        "return min(self._commit_index, end)",
        "return end",
        caught_by="tests/unit/engine/test_fsm_runner.py::test_only_committed_entries_are_applied_and_published",
    ),
    bug(
        "window of one has no room",
        "hashicorp/raft #612, pyroscope PR #5518: sender and receiver wait for each other (H5)",
        "InflightWindow.has_room",
        "len(self.inflight) < self._min_size",
        "len(self.inflight) + 1 < self._min_size",
        caught_by="tests/unit/engine/test_replication.py::test_requests_in_flight_are_limited_by_the_window",
    ),
)
