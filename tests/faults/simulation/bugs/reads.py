"""Seeded bugs in the rule that a follower confirms its own read. Runs with `--reads` find them."""

from __future__ import annotations

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "asker counts in any term",
        "a follower that has elected another leader confirms the old one",
        "Leader.on_read_index",
        "request.seen_term == self.term and",
        "",
    ),
    bug(
        "asker counts without a term",
        "a request from 0.2.0 does not say whether its sender has voted since",
        "Leader.on_read_index",
        "request.seen_term == self.term",
        "request.seen_term <= self.term",
    ),
    bug(
        "asker sends a cached term",
        "the term was read before the readers arrived",
        "LeaderClient.read_index",
        "request = ReadIndexRequest(self.header, self._state.term)",
        "request = ReadIndexRequest(self.header, getattr(self, 'cached', self._state.term));"
        " self.cached = self._state.term",
    ),
    bug(
        "asker counts with any disk",
        "a wiped voter has forgotten that it elected another leader",
        "ReadQueue.is_quorum_with",
        "return counts and",
        "return",
    ),
    bug(
        "asker keeps its first incarnation",
        "the forwarding client hid a rollback that was detected after startup",
        "Core.advertise_incarnation",
        "self.leader_client.header = replace(self.leader_client.header, incarnation=incarnation)",
        "pass",
    ),
    bug(
        "asker and leader are any majority",
        "two of four or five voters cannot rule out another leader",
        "ReadQueue.is_quorum_with",
        "latest.quorum()",
        "min(2, latest.quorum())",
    ),
    bug(
        "asker counts without a vote",
        "the leader still knows the data directory of a demoted voter",
        "ReadQueue.is_quorum_with",
        "if latest.has_vote(each)",
        "if each == peer.id or latest.has_vote(each)",
    ),
    bug(
        "asker counts a demoted leader",
        "a leader leads until its own demotion is committed",
        "ReadQueue.is_quorum_with",
        "if latest.has_vote(each)",
        "if each == core.local_id or latest.has_vote(each)",
    ),
    bug(
        "asker confirms other reads",
        "a delayed request is no evidence for reads that began after it was sent",
        "Leader.on_read_index",
        "self.reads.add_confirmed(ReadBarrier(future, sender))",
        "self.reads.add_confirmed(ReadBarrier(future, sender));"
        " self.reads.confirm(sender, self.reads.verifications.sequence,"
        " request.header.incarnation)",
    ),
)
