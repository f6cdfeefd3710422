"""A server hears that its data directory is an older copy (departure 21). Main thread only."""

from __future__ import annotations

from collections.abc import Sequence

from raft.engine.core import Core
from raft.engine.disk_loss.incarnations import INCARNATION_KEY, draw_incarnation
from raft.messages import Note


def hear_of_itself(core: Core, notes: Sequence[Note]) -> None:
    """Compare this data directory with what another server has noted of it."""
    for note in notes:
        if (note.server_id, note.incarnation) != (core.local_id, core.header.incarnation):
            continue
        if core.runs.lacks(note.run) or core.damage.last().index < note.has:
            be_copy(core, "it lacks what this server has said or acknowledged", note.run)
        elif core.runs.is_copy:  # it is counted on with its new incarnation
            core.write("older copy", core.runs.forget_copy)


def be_copy(core: Core, reason: str, known_run: int = 0) -> None:
    """Take another incarnation: all treat this server as an emptied one, and it does not lead.

    What it has noted of the others is as old: it must not refuse one that was added again since.
    """
    incarnation = draw_incarnation(core.runtime)
    forget_notes = core.incarnations.plan_forgetting()

    def begin_anew() -> None:
        core.stable.set(INCARNATION_KEY, incarnation.encode())  # first: it never passes for whole
        forget_notes()
        core.runs.note_copy(known_run)

    core.write("older copy", begin_anew)
    core.advertise_incarnation(incarnation)
    core.logger.error(
        "data directory is an older copy, so its vote does not count: %s. `raft doctor` says what"
        " to do",
        reason,
    )
