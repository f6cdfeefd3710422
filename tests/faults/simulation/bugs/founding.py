"""Seeded bugs in the first election check. The simulations with `--founding` find them."""

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "empty servers outvote the survivor",
        "0.5.0: two replaced hosts were bootstrapped again, and served an empty state",
        "FirstElection.accepts_majority",
        "if self._refusals:",
        "if False:",
        caught_by="tests/unit/roles/test_first_election.py::test_an_empty_majority_does_not_outvote_a_server_with_data",
    ),
    bug(
        "empty servers do not wait for the survivor",
        "the majority is complete before the refusal arrives",
        "FirstElection.accepts_majority",
        "has_all_responses or self._deadline.is_over()",
        "True",
        caught_by="tests/unit/roles/test_first_election.py::test_the_wait_begins_with_the_first_majority",
    ),
    bug(
        "empty servers wait for a silent member for ever",
        "a new cluster does not form while one of its hosts is switched off",
        "FirstElection.accepts_majority",
        " or self._deadline.is_over()",
        "",
        caught_by="tests/unit/roles/test_first_election.py::test_a_silent_member_delays_a_new_cluster_only_once",
    ),
    bug(
        "empty servers do not wait for a survivor that is starting",
        "0.6.0: two empty hosts elected each other while the survivor restored its snapshot",
        "FirstElection.accepts_majority",
        " and not self._waits_for_start(transport)",
        "",
        caught_by="tests/unit/roles/test_first_election.py::test_a_starting_voter_is_awaited_and_named",
    ),
)
