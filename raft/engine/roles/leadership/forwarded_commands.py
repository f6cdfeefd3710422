"""Commands that other members have forwarded: whose a leader takes, and how many."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from raft.engine.core import Core
from raft.engine.inbox_messages import Apply
from raft.engine.roles.leadership.upgrades import Upgrades
from raft.futures import IndexFuture
from raft.messages import ForwardRequest
from raft.runtime import Deadline
from raft.sessions import name_in_log
from raft.types import LogType, ServerID

# More than a command's id ever has. A sender counts only the command and its caller's extensions.
_ID_BYTES = 8 * 1024
_MOST_NAMED = 100  # of those whose fault a refusal is; the next one names more


class Refusal(NamedTuple):
    """Why commands are not taken, and which of the request's are at fault, if any are."""

    reason: str
    places: tuple[int, ...] = ()


def forwarded_refusal(core: Core, request: ForwardRequest, upgrades: Upgrades) -> Refusal | None:
    """Return why commands are not taken; else None, and their bytes count against the budget."""
    sender, limit = request.header.id, core.config.max_command_bytes
    if core.membership.latest.server(sender) is None:
        return Refusal(f"{sender} is not a member")
    # All members see these ids in the log, and could guess the next one of another server. Its
    # caller would get the answer to this command, and the caller's own command would be lost.
    name = name_in_log(sender)
    foreign = [call_id.split(b"/", 2)[1:2] != [name] for call_id, _ in request.commands]
    if any(foreign):
        return _because_of(foreign, f"the command does not name {sender} as its sender")
    sizes = [len(call_id) + len(data) for call_id, data in request.commands]
    too_large = [size > limit + _ID_BYTES for size in sizes]
    if any(too_large):
        return _because_of(
            too_large, f"the command is larger than max_command_bytes ({limit}) of {core.local_id}"
        )
    if not sizes:
        return Refusal("no command came")
    faults = [
        core.program.fault_of(data) or upgrades.refusal(request.header, call_id, data)
        for call_id, data in request.commands
    ]
    if reason := next(filter(None, faults), ""):
        return _because_of([fault == reason for fault in faults], reason)
    if not core.budget.acquire(sum(sizes), Deadline(core.runtime, 0.0)):
        return Refusal(f"too many bytes are unanswered at {core.local_id}")
    return None


def _because_of(are_at_fault: list[bool], reason: str) -> Refusal:
    places = [place for place, is_so in enumerate(are_at_fault) if is_so]
    return Refusal(reason, tuple(places[:_MOST_NAMED]))


def forwarded_applies(core: Core, request: ForwardRequest) -> list[Apply]:
    """Return commands that are taken, as the log wants them."""
    return [
        Apply(LogType.COMMAND, data, call_id, IndexFuture(), core.budget, request.header.id)
        for call_id, data in request.commands
    ]


def let_go_of_forwarded(
    core: Core, committed: Sequence[tuple[int, Apply]]
) -> tuple[Sequence[tuple[int, Apply]], list[ServerID]]:
    """Return the commands whose callers are here, and the members that have sent others.

    Those are answered by the state machines of these members. This one may hang.
    """
    ours = ("", core.local_id)
    forwarded = [apply for _, apply in committed if apply.origin not in ours]
    if not forwarded:
        return committed, []
    for apply in forwarded:
        apply.succeed()
    own = [each for each in committed if each[1].origin in ours]
    return own, list(dict.fromkeys(apply.origin for apply in forwarded))
