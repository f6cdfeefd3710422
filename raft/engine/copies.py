"""A server hears that its data directory is an older copy (departure 21). Main thread only."""

from __future__ import annotations

from collections.abc import Sequence

from raft.engine.core import Core
from raft.messages import Note


def hear_of_itself(core: Core, notes: Sequence[Note]) -> None:
    """Compare this data directory with what another server has noted of it."""
    for note in notes:
        if (note.server_id, note.incarnation) != (core.local_id, core.header.incarnation):
            continue
        if core.runs.lacks(note.run) or core.damage.last().index < note.has:
            be_copy(core, "it lacks what this server has said or acknowledged", note.run)


def be_copy(core: Core, reason: str, known_run: int = 0) -> None:
    """Say from now on that this data directory is an older copy, until the server is removed."""
    if not core.runs.is_copy:
        core.write("older copy", lambda: core.runs.note_copy(known_run))
        core.log.error("data directory is an older copy: %s. `raft doctor` says what to do", reason)
