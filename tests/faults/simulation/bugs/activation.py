"""Seeded bugs in the activation of features. The simulations with `--activation` find them."""

from __future__ import annotations

from tests.faults.simulation.bugs.model import Bug, bug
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
            Change("Consent.find_objection", " or self._header_before_interruption(server_id)", ""),
        ),
        caught_by="tests/unit/roles/test_consent.py::test_a_leader_that_hears_no_majority_activates_nothing",
    ),
    bug(
        "consent ends with the connection",
        "a new cluster with one server down refused its first durable function",
        "Consent._absent_objection",
        "if not record.incarnation or verdict is not IncarnationVerdict.KNOWN:",
        "if True:",
        caught_by="tests/unit/roles/test_consent.py::test_a_voter_that_has_reported_a_version_to_this_leader_may_be_down",
    ),
    bug(
        "consent is not stored",
        "the survivors restart, and no longer know what the silent voter supports",
        "FeatureRecords._publish",
        "if is_durable:",
        "if False:",
        caught_by="tests/unit/roles/test_consent.py::test_a_restarted_server_remembers_what_an_earlier_leader_has_heard",
    ),
    bug(
        "consent outlasts a rollback",
        "a voter that came back with an older program still counts as upgraded",
        "FeatureRecords.record",
        "_shared_version(header)",
        "max(_shared_version(header), self.get(header.id).shared)",
        caught_by="tests/unit/roles/test_consent.py::test_a_voter_that_came_back_changed_has_withdrawn_its_consent",
    ),
    Bug(
        "wiped voter consents while it is down",
        "the record of a voter's empty data directory counted as its consent",
        (
            Change(
                "Consent._absent_objection",
                "if self._has_lost_data(server_id, record.incarnation):",
                "if False:",
            ),
            Change(
                "Consent._absent_objection",
                "if not record.incarnation or verdict is not IncarnationVerdict.KNOWN:",
                "if not record.incarnation:",
            ),
        ),
        caught_by="tests/unit/roles/test_consent.py::test_a_wiped_voter_consents_only_while_it_responds",
    ),
)
