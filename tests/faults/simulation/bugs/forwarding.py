"""Seeded bugs in forwarding commands to the leader."""

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "command that may be on its way is forwarded again",
        "a broken connection is taken for proof that the leader has nothing",
        "Forwarder._handle_error",
        "self._mark_in_doubt(batch, describe_error(error))\n                return True",
        "pass",
        caught_by="tests/unit/engine/test_forwarding.py::test_a_command_in_doubt_is_not_retried",
    ),
    bug(
        "command in a snapshot is forwarded again",
        "a caller whose answer is lost has its command sent anew, as if it had no effect",
        "Forwarder._send_again",
        "        if is_in_doubt and self._session is None:\n            return False\n",
        "",
        caught_by="tests/unit/engine/test_forwarding.py::test_without_a_session_a_command_that_a_snapshot_covers_is_not_sent_again",
    ),
    bug(
        "forwarded command is called not applied too early",
        "the time of the caller is over, and nobody asks whether the leader has the command",
        "Forwarder.time_out",
        "        if not call.withdraw():\n",
        "        if False:\n",
        caught_by="tests/unit/engine/test_client_session.py::test_an_abandoned_call_reports_whether_it_is_in_doubt",
    ),
    bug(
        "forwarded commands of two runs have one id",
        "a caller gets the answer to a command from before the restart of its server",
        "Forwarder.__init__",
        'b"/" + runtime.random_bytes(_ID_BYTES)\n',
        'b"/" + bytes(_ID_BYTES)\n',
        caught_by="tests/unit/engine/test_forwarding.py::test_ids_differ_after_a_restart",
    ),
    bug(
        "follower shows a restore that may not have happened",
        "a user restore came by the last leader, and the next one lacks it (seed 13)",
        "Role.on_read_confirmed",
        "            if restored is None or message.index > restored.index:\n",
        "            if True:\n",
        caught_by="tests/unit/engine/test_pending_restore.py::test_a_follower_that_holds_it_refuses_a_confirmed_read",
    ),
    bug(
        "follower is read before it has come so far",
        "the leader's answer is taken for the state machine's",
        "Role.on_read_confirmed",
        "                core.fsm.notify_when_applied(message.index, future)\n",
        "                future.respond(message.index)\n",
        caught_by="tests/unit/roles/test_reads.py::test_a_follower_completes_a_read_once_it_has_applied_the_read_index",
    ),
    bug(
        "snapshot lacks the answers of sessions",
        "a command that was in the log before it is applied again after it",
        "ExactlyOnce._rows",
        "            for number, cached in session.results.items():\n",
        "            for number, cached in ():\n",
        caught_by="tests/unit/test_sessions.py::test_sessions_outlive_a_snapshot",
    ),
    bug(
        "restore keeps the sessions that were there",
        "a user restored another state, to which the answers do not belong",
        "ExactlyOnce._load_rows",
        "        self._sessions, self._operation_ids = OrderedDict(), OrderedDict()\n"
        "        self._by_sender, self._lifetimes, self._longest_lifetime = {}, Counter(),"
        " _MAX_TABLE_INT\n",
        "",
        caught_by="tests/unit/test_sessions.py::test_a_restore_brings_other_sessions",
    ),
    bug(
        "command whose answer nobody needs is applied again",
        "it is late, its answer was dropped, and so it looks new",
        "ExactlyOnce._track_operation",
        "        if number < session.needed_from:\n",
        "        if False:\n",
        caught_by="tests/unit/test_sessions.py::test_an_answer_that_is_not_needed_any_more_is_forgotten",
    ),
    bug(
        "operation id counts in one session only",
        "a client asks another server after its timeout",
        "ExactlyOnce._track_operation",
        "(key, log) if key else",
        "(key, log) if False else",
        caught_by="tests/unit/test_sessions.py::test_an_operation_id_counts_in_all_sessions",
    ),
    bug(
        "command that is sent again gets another number",
        "the state machine takes it for another command",
        "ClientSession.assign_sequence_number",
        "        if call.is_numbered:\n",
        "        if call.is_numbered and not (self._name and call.is_in_doubt):\n",
        caught_by="tests/unit/engine/test_client_session.py::test_a_command_in_doubt_is_retried_with_the_same_operation_id",
    ),
    bug(
        "command that was sent twice is called not applied",
        "the last leader refused it, the one before had taken it",
        "ForwardedCall.withdraw",
        "        return not self.is_in_doubt\n",
        "        return True\n",
        caught_by="tests/unit/engine/test_client_session.py::test_an_abandoned_call_reports_whether_it_is_in_doubt",
    ),
)
