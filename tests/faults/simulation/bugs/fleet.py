"""Seeded bugs in the leader's handling of many non-voters."""

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "every write goes to every non-voter",
        "0.7.0: one call from each of 50 hosts jammed the leader",
        "Peers.send_entries",
        "        for server_id, replicator in self._voting.items():\n",
        "        for server_id, replicator in self._replicators.items():\n",
        caught_by="tests/faults/simulation/test_fleet.py::test_a_request_sends_nothing_to_a_nonvoter_without_callers",
    ),
    bug(
        "waiter of a lock on a non-voter waits for the next batch",
        "the leader does not know that a long poll waits there",
        "FollowerReads.run",
        "                if delay is None and self._needs_commits():\n",
        "                if False:\n",
        caught_by="tests/faults/simulation/test_fleet.py::test_a_long_poll_on_a_nonvoter_waits_for_no_batch",
    ),
    bug(
        "all joiners get their snapshots at once",
        "0.7.0: a deployment over 30 hosts began 169 transfers",
        "SnapshotSlots.try_acquire",
        "            if not (is_voter or wake in self._sending or self._free_slots()):\n",
        "            if False:\n",
        caught_by="tests/faults/simulation/test_fleet.py::test_a_crowd_of_joiners_gets_two_snapshots_at_a_time_and_causes_no_election",
    ),
    bug(
        "new leader forgets how long a server has been silent",
        "0.7.0: with a deployment each day, no dead server was ever removed",
        "Silences.begin_term",
        "            self._seconds = _decode(encoded)\n",
        "            self._seconds = {}\n",
        caught_by="tests/faults/simulation/test_fleet.py::test_a_change_of_leader_does_not_reset_the_silence_of_a_dead_server",
    ),
    bug(
        "pause of the leader counts as the silence of others",
        "a suspended leader would remove servers as soon as it resumes",
        "Silences.count",
        "min(now - self._counted_at, self._timeout())",
        "now - self._counted_at",
        caught_by="tests/faults/simulation/test_fleet.py::test_a_pause_of_all_voters_counts_against_no_server",
    ),
    bug(
        "leader remembers the disk of every former host",
        "0.8.0: a dozen tables kept an item for each server that had ever been a member",
        "VoterTracker.__init__",
        "core.membership.member_table()",
        "{}",
        caught_by="tests/faults/simulation/test_aging.py::test_nothing_grows_with_ten_times_as_many_events",
    ),
)
