"""Detects that this server's data directory was rolled back, from what its peers remember.

Main thread only.
"""

from __future__ import annotations

from collections.abc import Sequence

from raft.engine.core import Core
from raft.engine.disk_loss.incarnations import INCARNATION_KEY, draw_incarnation
from raft.messages import Note


def hear_of_itself(core: Core, notes: Sequence[Note]) -> None:
    """Check a peer's incarnation records for evidence that this server was rolled back."""
    for note in notes:
        if (note.server_id, note.incarnation) != (core.local_id, core.header.incarnation):
            continue
        if core.runs.lacks(note.run) or core.damage.last().index < note.has:
            be_copy(core, "it is missing state that this server reported to its peers", note.run)
        elif core.runs.is_copy:  # the peer has accepted the new incarnation
            core.write("older copy", core.runs.forget_copy)


def be_copy(core: Core, reason: str, known_run: int = 0) -> None:
    """Mark this data directory as rolled back, and switch to a new incarnation.

    All peers then treat this server as one that was wiped, and it does not become leader. Its
    incarnation records are outdated too. They are dropped so that it does not reject a voter that
    has since been added again.
    """
    incarnation = draw_incarnation(core.runtime)
    forget_notes = core.incarnations.plan_forgetting()

    def begin_anew() -> None:
        # Write the incarnation first, so that the directory cannot pass as intact after a crash.
        core.stable.set(INCARNATION_KEY, incarnation.encode())
        forget_notes()
        core.runs.note_copy(known_run)

    core.write("older copy", begin_anew)
    core.advertise_incarnation(incarnation)
    core.logger.error(
        "data directory is an older copy, so this server's vote does not count: %s."
        " Run `raft doctor` for the next steps",
        reason,
    )
