"""Seeded bugs that spread one server's fault to the others. The service simulations find them."""

from __future__ import annotations

from tests.faults.simulation.bugs.model import Bug, bug
from tests.patching import Change

BUGS = (
    bug(
        "reads wait for the leader's machine",
        "a state machine that hung on the leader's host stopped reads on all servers",
        "Reads.answer_confirmed",
        'if read.origin in ("", core.local_id):',
        "if True:",
    ),
    bug(
        "writes wait for the leader's machine",
        "commands of other servers counted until the leader had applied them",
        "forwarded_commands.let_go_of_forwarded",
        "    for apply in forwarded:\n        apply.succeed()\n"
        "    own = [each for each in committed if each[1].origin in ours]",
        "    own = committed",
    ),
    bug(
        "leader with a late machine leads on",
        "its own callers got no answer, though other voters were well",
        "FullDisk.on_tick",
        "self._core, self._core.is_late()",
        "self._core, False",
    ),
    bug(
        "late server says that it is well",
        "leadership goes round where one command is slow on all servers",
        "explain.tell_state",
        "core.is_late(0.5)",
        "False",
    ),
    bug(
        "late server does not campaign",
        "all are at one slow command when the leader is lost, and nobody is elected",
        "request_vote.reason_not_to_lead",
        "    if not core.damage.is_whole():",
        "    if core.is_late() or not core.damage.is_whole():",
    ),
    bug(
        "lateness is that of the moment",
        "a slow state machine that has just got somewhere looks well, and leadership goes round",
        "Lateness.look",
        "max(self._before, now - self._since)",
        "now - self._since",
    ),
    bug(
        "full disk deletes nothing",
        "entries that a snapshot covered stayed until the next one, for which there was no room",
        "Compaction.make_room",
        "if self._pending_restore.meta is not None:",
        "if True:",
    ),
    bug(
        "snapshot is due by entries alone",
        "a few large entries filled the disk, and then no snapshot fitted",
        "Snapshotter._should_snapshot",
        "return self._fsm.marks.before(self._least_growth() // MIB) > self._log.boundary().index",
        "return False",
    ),
    Bug(
        "failed snapshot waits for the interval",
        "found by the simulation: meanwhile the log filled the disk, and no snapshot fitted",
        (
            Change(
                "Snapshotter._has_outgrown",
                "if applied < _LEAST_GROWTH:",
                "if applied < _LEAST_GROWTH or self.failure:",
            ),
            Change("Compaction.make_room", "and self._snapshotter.failure:", "and False:"),
        ),
    ),
    bug(
        "size of the snapshot is not known",
        "too little of the log is kept, so a peer gets one large snapshot after the other",
        "Compaction.note_size",
        "max(_LEAST_MIB, meta.size // MIB)",
        "_LEAST_MIB",
    ),
    bug(
        "writes wait for a backup",
        "the leader refused commands from the first byte of a backup on, though its source hung",
        "UserRestores.refusal",
        "self._current is None or not self._current.is_stored",
        "self._current is None",
    ),
    bug(
        "tail has no bound",
        "the leader's disk hung while the others committed, and all of it stayed in memory",
        "Leader.enter",
        "        core.budget.watch(core.raft_log.surplus)\n",
        "",
    ),
    bug(
        "old replica stops all writes",
        "the leader refused commands of sessions while any member lacked ExactlyOnce",
        "Upgrades.refusal",
        "        taken, program = self._taken, self._core.program\n",
        "        taken, program = self._taken, self._core.program\n"
        "        if extensions.startswith(OPERATION_MARK) and any(\n"
        "            said.lacks_sessions for said in self._core.peer_headers()\n"
        "        ):\n"
        '            return "a server lacks ExactlyOnce"\n',
    ),
    bug(
        "version is raised for the leader alone",
        "a voter with the former program stops in the midst of a deployment",
        "Upgrades.on_tick",
        "known = min(known_by",
        "known = max(known_by",
    ),
    bug(
        "silent voter does not hold a version back",
        "rabbitmq/ra #490: a majority was enough, and the others stopped serving",
        "Upgrades.on_tick",
        "if said else 0 for said in self._voters().values())",
        "for said in self._voters().values() if said)",
    ),
    bug(
        "version is never raised",
        "all servers have the new program, and go on by the old rules",
        "Upgrades.on_tick",
        "if known > used:",
        "if False:",
    ),
    bug(
        "snapshot lacks its version",
        "a server that restores it goes by the old rules",
        "Program.stamp",
        "if self._raised.is_past_early_releases() else",
        "if False else",
    ),
    bug(
        "old program restores a newer snapshot",
        "it goes on behind the entry at which it should have waited",
        "Program._check_snapshot",
        "if lacking := self.knows.lacks(needed):",
        "if lacking := False:",
    ),
    bug(
        "old program passes a raised version",
        "it applies what follows by its old rules",
        "Program.known_part",
        "if lacking := self.knows.lacks(needed):",
        "if lacking := False:",
    ),
    bug(
        "kept state forgets its version",
        "a start that restores no snapshot does not read the version in it",
        "StateMachine.begin_at",
        "if any(self.program.knows):",
        "if self.program.sessions:",
    ),
)
