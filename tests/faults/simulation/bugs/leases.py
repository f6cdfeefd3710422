"""Seeded bugs in lease reads, which depend on clocks and on the lease promise."""

from __future__ import annotations

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "lease that does not end",
        "a leader that was paused, or cut off, believes the promises of before",
        "ReadLease._is_bound",
        "        lasts = now < promised.asked_at + promised.seconds * (1 - _MARGIN)",
        "        lasts = promised.seconds > 0",
    ),
    bug(
        "lease counted from the answer",
        "the answer was long on its way, or the leader was paused before it came",
        "Heartbeats.run",
        "                self.promised = Promised(asked_at, seconds, answer.header.incarnation)",
        "                self.promised = Promised(\n"
        "                    links.runtime.elapsed(), seconds, answer.header.incarnation\n"
        "                )",
    ),
    bug(
        "promise ignored for votes",
        "a voter that has forgotten its leader elects another at once",
        "request_vote._refusal_of_candidate",
        "    if core.promise.binds_against(candidate.id) and not is_transfer:",
        "    if False:",
    ),
    bug(
        "promise forgotten by a restart",
        "what was promised is in memory only",
        "Promise.load",
        '        self._state.promised = ("", self._longer_until)',
        '        self._state.promised = ("", 0.0)',
    ),
    bug(
        "lease kept when leadership is handed over",
        "the target is elected in spite of the promises (3.10)",
        "Transfers.reached",
        "            self._lease.give_up()  # first: the target may win before it has answered\n",
        "",
    ),
)
