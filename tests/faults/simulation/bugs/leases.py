"""Seeded bugs in lease reads, which depend on clocks and on the lease promise."""

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "lease that does not end",
        "a leader that was paused, or cut off, believes the promises of before",
        "ReadLease._has_valid_promise",
        "        lasts = now < promised.sent_at + promised.seconds * (1 - _CLOCK_DRIFT_MARGIN)",
        "        lasts = promised.seconds > 0",
        caught_by="tests/unit/roles/test_read_lease.py::test_the_lease_ends_before_the_promises",
    ),
    bug(
        "lease counted from the answer",
        "the answer was long on its way, or the leader was paused before it came",
        "HeartbeatSender._record_success",
        "PeerPromise(sent_at,",
        "PeerPromise(self._context.runtime.elapsed(),",
        caught_by="tests/unit/roles/test_read_lease.py::test_a_promise_counts_from_when_it_was_asked_for",
    ),
    bug(
        "promise ignored for votes",
        "a voter that has forgotten its leader elects another at once",
        "request_vote._known_leader_rejection",
        "    if core.lease_promise.forbids_vote_for(request.header.id):",
        "    if False:",
        caught_by="tests/unit/engine/test_lease_promise.py::test_a_promise_forbids_to_elect_another_until_it_is_over",
    ),
    bug(
        "promise forgotten by a restart",
        "what was promised is in memory only",
        "LeasePromise.load",
        '        self._state.lease_promise = ("", self._old_promises_expire_at)',
        '        self._state.lease_promise = ("", 0.0)',
        caught_by="tests/unit/engine/test_lease_promise.py::test_a_server_that_starts_waits_as_long_as_it_may_have_promised",
    ),
    bug(
        "lease kept when leadership is handed over",
        "the target is elected in spite of the promises (3.10)",
        "LeadershipTransfers.on_peer_reached_index",
        "            self._lease.give_up()  # first: the target may win before it has answered\n",
        "",
        caught_by="tests/unit/roles/test_read_lease.py::test_the_lease_is_given_up_for_good_before_a_server_is_told_to_campaign",
    ),
)
