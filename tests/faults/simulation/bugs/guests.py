"""Seeded bugs in the fast paths, where a thread handles, writes or sends a message inline."""

from __future__ import annotations

from tests.faults.simulation.bugs.model import bug

BUGS = (
    bug(
        "guest answers before its write is durable",
        "durable before acknowledged: nobody waits for the write that is left to the disk thread",
        "core._write_inline",
        "    write = None if inbox.closed else disk.write_inline(name, action)\n",
        "    write = None if inbox.closed else disk.submit(name, action)\n",
        caught_by="tests/unit/engine/test_role_lock.py::test_a_guest_answers_only_after_its_write",
    ),
    bug(
        "guest is not told from the main thread",
        "it waits for its disk where the main thread waits for news",
        "Core.write",
        "        if self.inbox.role_lock.is_held_inline:\n",
        "        if False:\n",
        caught_by="tests/unit/engine/test_role_lock.py::test_entries_are_stored_and_answered_by_the_thread_that_brings_them",
    ),
    bug(
        "guests keep the disk thread from its work",
        "a guest that ends its write does not wake the disk thread, which has found it at work",
        "DiskWriter._release",
        "rescheduled or self._inline_waiters or self._waiting_for_inline_write or self._has_work()",
        "rescheduled",
        caught_by="tests/unit/engine/test_log_writer.py::test_the_disk_thread_that_found_a_guest_writing_still_does_the_upkeep",
    ),
    bug(
        "commits are not told while others send",
        "repl finds another thread sending when followers are due to hear of a commit",
        "PeerReplicator._wait",
        "                    self._send_pending, remaining = True, period\n",
        "                    remaining = period\n",
        caught_by="tests/unit/engine/test_replication.py::test_a_peer_that_knows_everything_is_told_again_only_now_and_then",
    ),
    bug(
        "what cannot leave at once is forgotten",
        "a request that would have to wait is not left to the repl thread",
        "PeerReplicator._release_send",
        "            if not is_sent:\n",
        "            if False:\n",
        caught_by="tests/unit/engine/test_replication.py::test_the_appending_thread_sends_entries_if_the_pipeline_has_room",
    ),
    bug(
        "turn is lent in the midst of a decision",
        "the main thread waits for its disk, and a guest decides on what it has half done",
        "Inbox.take",
        "            if only_clients:\n                self.role_lock.wait(seconds)\n",
        "            if False:\n                self.role_lock.wait(seconds)\n",
        caught_by="tests/unit/engine/test_role_lock.py::test_no_guest_is_admitted_while_the_main_thread_waits_for_its_disk",
    ),
    bug(
        "guest believes a write that failed",
        "the error of a write is lost on the way to the guest",
        "core._write_inline",
        "    role_lock.inline_write_in_progress = False\n",
        "    role_lock.inline_write_in_progress = False\n    write.error = None\n",
        caught_by="tests/unit/engine/test_role_lock.py::test_after_a_write_of_a_guest_that_failed_the_main_thread_probes_the_disk_soon",
    ),
)
