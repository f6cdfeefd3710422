"""Seeded bugs in the handling of more load than a cluster can take."""

from __future__ import annotations

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "client keeps its timeout to itself",
        "0.7.0: the node cannot know that a client's call will be late",
        "ClientBatcher.call",
        "numbered, timeout)",
        "numbered)",
        caught_by="tests/integration/cluster/test_overload.py::test_a_call_that_would_be_late_has_no_effect",
    ),
    bug(
        "all queries run before the next command",
        "0.7.0: slow queries starved cheap writes",
        "QueryQueue.run_pending",
        "            if left > 1 and self._now() >= until:\n",
        "            if False:\n",
        caught_by="tests/integration/cluster/test_overload.py::test_a_command_gets_its_turn_between_slow_queries",
    ),
    bug(
        "oldest request goes first in an overload",
        "0.7.0: each query started just before its caller gave up",
        "WaitingLine._find_next",
        "        if self.is_too_long:\n",
        "        if False:\n",
        caught_by="tests/unit/engine/test_waiting_line.py::test_the_newest_requests_go_first_in_a_line_that_is_too_long",
    ),
    bug(
        "newest request goes first after the overload",
        "a fixed number of workers never empties the line, so its oldest requests keep timing out",
        "WaitingLine._discard",
        "len(self) * (now - ended.arrived_at) > served * self.usual_timeout",
        "True",
        caught_by="tests/unit/engine/test_waiting_line.py::test_a_fixed_number_of_callers_gets_its_order_back_after_an_overload",
    ),
    bug(
        "slow leader gets every command again",
        "0.7.0: six to eight entries for each command kept the leader slow",
        "Forwarder._forward",
        "                self._slow_leadership, self._max_commands = leadership, 1\n",
        "                pass\n",
        caught_by="tests/unit/engine/test_client_session.py::test_a_slow_leader_gets_one_copy_of_a_request_that_has_timed_out",
    ),
    bug(
        "client that had a session always gets another",
        "0.7.0: after a few restarts, clients evicted each other's sessions",
        "Endpoint.check_session",
        "        if limit and is_full:\n",
        "        if limit and is_full and connection not in self._with_sessions:\n",
        caught_by="tests/integration/cluster/test_client_sessions.py::test_clients_that_had_sessions_elsewhere_do_not_exceed_the_limit",
    ),
)
