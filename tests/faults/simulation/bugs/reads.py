"""Seeded bugs in the rule that a follower confirms its own read. Runs with `--reads` find them."""

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "asker counts in any term",
        "a follower that has elected another leader confirms the old one",
        "Leader.on_read_index",
        "request.seen_term == self.term and",
        "",
        caught_by="tests/unit/roles/test_reads.py::test_a_request_confirms_no_read_if_its_sender",
    ),
    bug(
        "asker counts without a term",
        "a request without a term does not say whether its sender has voted since",
        "Leader.on_read_index",
        "request.seen_term == self.term",
        "request.seen_term <= self.term",
        caught_by="tests/unit/roles/test_reads.py::test_a_request_confirms_no_read_if_its_sender",
    ),
    bug(
        "asker sends a cached term",
        "the term was read before the readers arrived",
        "LeaderClient.read_index",
        "self._state.term",
        "vars(self).setdefault('cached', self._state.term)",
        caught_by="tests/unit/roles/test_reads.py::test_a_follower_sends_its_term_and_its_present_incarnation",
    ),
    bug(
        "asker counts with any disk",
        "a wiped voter has forgotten that it elected another leader",
        "ReadQueue.is_quorum_with",
        "return counts and",
        "return",
        caught_by="tests/unit/roles/test_reads.py::test_a_request_confirms_no_read_if_its_sender",
    ),
    bug(
        "asker keeps its first incarnation",
        "the forwarding client hid a rollback that was detected after startup",
        "NodeHooks.on_new_incarnation",
        "client.header = replace(client.header, incarnation=incarnation)",
        "pass",
        caught_by="tests/unit/roles/test_reads.py::test_a_follower_sends_its_term_and_its_present_incarnation",
    ),
    bug(
        "asker and leader are any majority",
        "two of four or five voters cannot rule out another leader",
        "ReadQueue.is_quorum_with",
        "latest.quorum()",
        "min(2, latest.quorum())",
        caught_by="tests/unit/roles/test_reads.py::test_the_follower_that_asks_confirms_its_read_if_two_are_a_majority",
    ),
    bug(
        "asker counts without a vote",
        "the leader still knows the data directory of a demoted voter",
        "ReadQueue.is_quorum_with",
        "if latest.has_vote(each)",
        "if each == peer.id or latest.has_vote(each)",
        caught_by="tests/unit/roles/test_reads.py::test_a_request_counts_by_the_latest_configuration_even_if_that_is_uncommitted",
    ),
    bug(
        "asker counts a demoted leader",
        "a leader leads until its own demotion is committed",
        "ReadQueue.is_quorum_with",
        "if latest.has_vote(each)",
        "if each == core.local_id or latest.has_vote(each)",
        caught_by="tests/unit/roles/test_reads.py::test_a_request_counts_by_the_latest_configuration_even_if_that_is_uncommitted",
    ),
    bug(
        "asker confirms other reads",
        "a delayed request is no evidence for reads that began after it was sent",
        "Leader.on_read_index",
        "self.reads.add_confirmed(ReadBarrier(future, sender))",
        "self.reads.add_confirmed(ReadBarrier(future, sender));"
        " self.reads.confirm(sender, self.reads.verifications.sequence,"
        " request.header.incarnation)",
        caught_by="tests/unit/roles/test_reads.py::test_a_request_does_not_confirm_the_reads_of_others",
    ),
)
