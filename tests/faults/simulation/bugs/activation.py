"""Seeded bugs in the activation of features. The simulations with `--activation` find them."""

from tests.faults.simulation.bugs.model import Bug
from tests.patching import Change

BUGS = (
    Bug(
        "silence is consent",
        "one upgraded leader paused for a second, and both other servers stopped applying",
        (
            Change(
                "Consent.find_objection",
                "if len(headers) - len(absent) < self._core.membership.latest.quorum():",
                "if False:",
            ),
            Change("Consent.find_objection", " or self._report_before_interruption(server_id)", ""),
        ),
        caught_by="tests/unit/roles/test_consent.py::test_a_leader_that_hears_no_majority_activates_nothing",
    ),
)
