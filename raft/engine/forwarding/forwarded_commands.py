"""Validates and tracks the commands that other members forward to the leader."""

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from raft.consensus.inbox_messages import Apply
from raft.engine.services import Services
from raft.engine.versions.upgrades import Upgrades
from raft.futures import IndexFuture
from raft.messages import ForwardRequest, RelayRequest
from raft.runtime import Deadline
from raft.sessions import name_in_log
from raft.types import LogType, ServerID

# The maximum size of a command id, in bytes. The leader allows this much on top of
# `max_command_bytes`, because the sender's own size check does not include the id.
_MAX_COMMAND_ID_BYTES = 8 * 1024
# When the leader rejects a batch of forwarded commands, its response lists at most this many of the
# invalid ones. The rest are reported when the sender retries.
_MAX_REPORTED_COMMANDS = 100


class ForwardRejection(NamedTuple):
    """Why the leader rejected a batch of forwarded commands, and which of them are invalid."""

    reason: str
    positions: tuple[int, ...] = ()


def admit_forwarded_commands(
    core: Services, request: ForwardRequest, upgrades: Upgrades
) -> ForwardRejection | None:
    """Return the reason to reject a batch of forwarded commands, or None to accept it.

    The size of accepted commands counts against the leader's `max_pending_bytes`.
    """
    sender, limit = request.header.id, core.config.max_command_bytes
    if core.membership.latest.server(sender) is None:
        return ForwardRejection(f"{sender} is not a member")
    # Each command id must name its sender. Ids are visible in the log, so a member could otherwise
    # forge another server's next id. The caller on that server would then get the forged command's
    # result, and the caller's own command would be lost.
    name = name_in_log(sender)
    foreign = [call_id.split(b"/", 2)[1:2] != [name] for call_id, _ in request.commands]
    if any(foreign):
        return _reject_commands(foreign, f"the command does not name {sender} as its sender")
    sizes = [len(call_id) + len(data) for call_id, data in request.commands]
    too_large = [size > limit + _MAX_COMMAND_ID_BYTES for size in sizes]
    if any(too_large):
        return _reject_commands(
            too_large, f"the command is larger than max_command_bytes ({limit}) of {core.local_id}"
        )
    faults = [
        core.features.rejection_reason(data)
        or upgrades.admit_command(request.program, call_id, data)
        for call_id, data in request.commands
    ]
    if reason := next(filter(None, faults), ""):
        return _reject_commands([fault == reason for fault in faults], reason)
    if not core.budget.acquire(sum(sizes), Deadline(core.runtime, 0.0), use_reserve=True):
        return ForwardRejection(f"pending commands on {core.local_id} exceed max_pending_bytes")
    return None


def _reject_commands(are_at_fault: list[bool], reason: str) -> ForwardRejection:
    positions = [place for place, is_so in enumerate(are_at_fault) if is_so]
    return ForwardRejection(reason, tuple(positions[:_MAX_REPORTED_COMMANDS]))


def to_apply_requests(core: Services, request: ForwardRequest) -> list[Apply]:
    """Convert accepted forwarded commands into `Apply` requests for the leader's log."""
    if isinstance(request, RelayRequest):  # this server's state machine must give the results
        future_for = partial(core.relay_server.future_for, request)
        return [
            Apply(LogType.COMMAND, data, call_id, future_for(call_id), core.budget, core.local_id)
            for call_id, data in request.commands
        ]
    return [
        Apply(LogType.COMMAND, data, call_id, IndexFuture(), core.budget, request.header.id)
        for call_id, data in request.commands
    ]


def complete_forwarded_commands(
    core: Services, committed: Sequence[tuple[int, Apply]]
) -> tuple[Sequence[tuple[int, Apply]], list[ServerID]]:
    """Complete the committed requests that other members forwarded.

    Return the remaining local requests, and the ids of the forwarding members. Each member gets its
    results from its own FSM, so it does not wait for the leader's FSM, which may be stuck.
    """
    ours = ("", core.local_id)
    forwarded = [apply for _, apply in committed if apply.origin not in ours]
    if not forwarded:
        return committed, []
    for apply in forwarded:
        apply.succeed()
    own = [each for each in committed if each[1].origin in ours]
    return own, list(dict.fromkeys(apply.origin for apply in forwarded))
