"""Seeded bugs in terms, voting and the persistent vote record."""

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "vote record in memory only",
        "PySyncObj #201: term and vote are forgotten in a crash (S10)",
        "Core.save_hard_state",
        'self.write("vote record", lambda: hard_state.save(self.stable))',
        'self.write("vote record", lambda: None)',
        caught_by="tests/unit/engine/test_request_vote.py::test_a_vote_is_granted_and_durable",
    ),
    bug(
        "term without its vote",
        "hashicorp/raft #661: vote and term are two writes, one is lost (H7)",
        "Core.save_hard_state",
        "lambda: hard_state.save(self.stable)",
        "lambda: HardState(hard_state.term).save(self.stable)",
        caught_by="tests/unit/engine/test_request_vote.py::test_a_vote_is_granted_and_durable",
    ),
    bug(
        "vote given before it is durable",
        "the answer leaves before the disk has the vote (H7, S6)",
        "request_vote.receive_request_vote",
        "        if request.term > core.state.term:\n",
        "        if refusal is None:\n"
        "            rpc.respond(RequestVoteResponse(core.header, request.term, granted=True))\n"
        "        if request.term > core.state.term:\n",
        caught_by="tests/unit/engine/test_request_vote.py::test_a_vote_is_durable_before_it_is_given",
    ),
    bug(
        "stepping down erases the vote",
        "CCF PR #8094, redpanda PR #19: a candidate that follows votes again in the term (H16)",
        "Core.adopt_term",
        "        if term > self.hard_state.term:\n            self.save",
        "        if term >= self.hard_state.term:\n            self.save",
        caught_by="tests/unit/engine/test_core.py::test_an_older_or_equal_term_changes_nothing",
    ),
    bug(
        "own candidacy is not a vote",
        "a candidate votes for another in its own term",
        "Candidate._start_election",
        "core.save_hard_state(HardState(term, core.local_id, core.header.address))",
        "core.save_hard_state(HardState(term))",
        caught_by="tests/unit/roles/test_candidate.py::test_term_and_own_vote_are_durable_before_any_vote_request_is_sent",
    ),
    bug(
        "second vote of a term",
        "two votes in one term (§5.2)",
        "request_vote.receive_request_vote",
        "refusal = _already_voted_rejection(core, request) or _log_rejection(",
        "refusal = _log_rejection(",
        caught_by="tests/unit/engine/test_request_vote.py::test_a_term_has_one_vote",
    ),
    bug(
        "vote for a log that is behind",
        "no election restriction (§5.4.1)",
        "request_vote._log_rejection",
        "    if not is_up_to_date(own, last) and not _has_all_committed_entries(core, request):",
        "    if False:",
        caught_by="tests/unit/engine/test_request_vote.py::test_a_candidate_whose_log_is_less_up_to_date_gets_no_vote",
    ),
    bug(
        "longer logs win",
        "logs are compared by length, not by the term of their last entry (§5.4.1)",
        "request_vote.is_up_to_date",
        "    return candidate >= own",
        "    return candidate.index >= own.index",
        caught_by="tests/unit/engine/test_request_vote.py::test_a_candidate_whose_log_is_less_up_to_date_gets_no_vote",
    ),
    bug(
        "late votes count",
        "answers of a lost round count in the next one",
        "Candidate.on_vote",
        "        if vote.round != self.round:\n            return\n",
        "",
        caught_by="tests/unit/roles/test_candidate.py::test_votes_of_a_lost_round_do_not_count_in_the_next",
    ),
    bug(
        "elected by less than a majority",
        "openraft #1802 and others: a quorum one too small",
        "Candidate._request_votes",
        "self.tally = Tally(core.membership.latest.quorum())",
        "self.tally = Tally(max(1, core.membership.latest.quorum() - 1))",
        caught_by="tests/unit/roles/test_candidate.py::test_a_majority_of_votes_wins",
    ),
    bug(
        "voter that forgot counts",
        "2026: a volume is lost, the pod restarts empty under its id (disk-loss detection)",
        "Incarnations.verdict",
        "        return IncarnationVerdict.ANOTHER\n",
        "        return IncarnationVerdict.KNOWN\n",
        caught_by="tests/unit/engine/test_incarnations.py::test_a_candidate_that_has_forgotten_gets_no_vote",
    ),
    bug(
        "vote of one that forgot counts",
        "only what it has stored is not believed (disk-loss detection)",
        "votes.identify_voter",
        "if verdict is IncarnationVerdict.ANOTHER and not is_ordinary_refusal:",
        "if False:",
        caught_by="tests/unit/engine/test_admission.py::test_a_candidate_neither_counts_a_rebuilt_voter_nor_blames_it_for_refusing",
    ),
)
