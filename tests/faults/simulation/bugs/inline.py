"""Seeded bugs in the fast paths, where a thread handles, writes or sends a message inline."""

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "inline handler responds before its write is durable",
        "durable before acknowledged: nobody waits for the write that is left to the disk thread",
        "Core.write",
        "self.disk.write_inline(name, action)",
        "self.disk.submit(name, action)",
        caught_by="tests/unit/engine/test_role_lock.py::test_an_inline_handler_responds_only_after_its_write",
    ),
    bug(
        "inline handler is mistaken for the main thread",
        "it waits for its disk where the main thread waits for news",
        "Core.write",
        "        if role_lock.is_held_inline:\n",
        "        if False:\n",
        caught_by="tests/unit/engine/test_role_lock.py::test_entries_are_stored_and_answered_by_the_thread_that_brings_them",
    ),
    bug(
        "inline writes keep the disk thread from its work",
        "the end of an inline write does not wake the disk thread, which found the disk busy",
        "RoleLock.release",
        "if not self._main_is_idle:",
        "if False:",
        caught_by="tests/unit/engine/test_log_writer.py::test_maintenance_follows_inline_writes",
    ),
    bug(
        "commits are not told while others send",
        "repl finds another thread sending when followers are due to hear of a commit",
        "PeerReplicator._wait",
        "                    self._send_pending, remaining = True, period\n",
        "                    remaining = period\n",
        caught_by="tests/unit/engine/test_replication.py::test_a_peer_that_is_up_to_date_gets_only_occasional_requests",
    ),
    bug(
        "what cannot leave at once is forgotten",
        "a request that would have to wait is not left to the repl thread",
        "PeerReplicator._send_next",
        "if not (is_sent or may_block):",
        "if False:",
        caught_by="tests/unit/engine/test_replication.py::test_the_appending_thread_sends_entries_if_the_pipeline_has_room",
    ),
    bug(
        "turn is lent in the midst of a decision",
        "the main thread waits for its disk, and an inline handler sees its half-updated state",
        "Inbox.take",
        "            if only_clients:\n                self.role_lock.wait(seconds)\n",
        "            if False:\n                self.role_lock.wait(seconds)\n",
        caught_by="tests/unit/engine/test_role_lock.py::test_no_rpc_is_handled_inline_while_the_main_thread_waits_for_its_disk",
    ),
    bug(
        "inline handler ignores a failed write",
        "the error of a write is lost on the way to the inline handler",
        "Core.write",
        "role_lock.inline_write_in_progress = False",
        "role_lock.inline_write_in_progress = False; write.error = None",
        caught_by="tests/unit/engine/test_role_lock.py::test_the_main_thread_probes_the_disk_soon_after_a_failed_inline_write",
    ),
)
