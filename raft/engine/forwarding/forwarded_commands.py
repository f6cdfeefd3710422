"""Validates and tracks the commands that other members forward to the leader."""

from collections.abc import Sequence
from typing import NamedTuple

from raft.consensus.inbox_messages import Apply
from raft.engine.services import Services
from raft.engine.versions.upgrades import Upgrades
from raft.futures import IndexFuture
from raft.messages import ForwardRequest, RelayRequest
from raft.sessions import name_in_log, opens_session
from raft.types import LogType, ServerID

# The maximum size of a command id, in bytes. The leader allows this much on top of
# `max_command_bytes`, because the sender's own size check does not include the id.
_MAX_COMMAND_ID_BYTES = 8 * 1024
# When the leader rejects a batch of forwarded commands, its response lists at most this many of the
# invalid ones. The rest are reported when the sender retries.
_MAX_REPORTED_COMMANDS = 100
# The future of all commands from other members, whose results nobody awaits here.
_NO_CALLER: IndexFuture[None] = IndexFuture()
_NO_CALLER.respond(None)


class ForwardRejection(NamedTuple):
    """Why the leader rejected a batch of forwarded commands, and which of them are invalid."""

    reason: str
    positions: tuple[int, ...] = ()


def admit_forwarded_commands(
    core: Services, request: ForwardRequest, upgrades: Upgrades
) -> list[Apply] | ForwardRejection:
    """Return the `Apply` requests for a batch of forwarded commands, or why it is rejected.

    The size of accepted commands counts against the leader's `max_pending_bytes`.
    """
    sender, limit = request.header.id, core.config.max_command_bytes
    if core.membership.latest.server(sender) is None:
        return ForwardRejection(f"{sender} is not a member")
    name, program, total = name_in_log(sender), request.program, 0
    applies: list[Apply] = []
    faults: dict[str, list[int]] = {}  # the positions, by reason
    for place, (call_id, sent) in enumerate(request.commands):
        data = upgrades.session_limits(program) if opens_session(call_id) else sent
        size = len(call_id) + len(data)
        # Each command id must name its sender. Ids are visible in the log, so a member could
        # otherwise forge another server's next id. The caller on that server would then get the
        # forged command's result, and the caller's own command would be lost.
        if call_id.split(b"/", 2)[1:2] != [name]:
            fault = f"the command does not name {sender} as its sender"
        elif size > limit + _MAX_COMMAND_ID_BYTES:
            fault = f"the command is larger than max_command_bytes ({limit}) of {core.local_id}"
        else:
            fault = core.features.rejection_reason(data)
        if fault := fault or upgrades.admit_command(program, call_id, data):
            faults.setdefault(fault, []).append(place)
        total += size
        future = IndexFuture() if sender == core.local_id else _NO_CALLER
        applies.append(Apply(LogType.COMMAND, data, call_id, future, core.budget, sender))
    if faults:
        reason, places = next(iter(faults.items()))
        return ForwardRejection(reason, tuple(places[:_MAX_REPORTED_COMMANDS]))
    if not core.budget.acquire(total, core.budget.no_wait, use_reserve=True):
        return ForwardRejection(f"pending commands on {core.local_id} exceed max_pending_bytes")
    if isinstance(request, RelayRequest):  # this server's state machine must give the results
        for each in applies:
            each.future = core.relay_server.future_for(request, each.extensions)
            each.origin = core.local_id
    return applies


def complete_forwarded_commands(
    core: Services, committed: Sequence[tuple[int, Apply]]
) -> tuple[Sequence[tuple[int, Apply]], list[ServerID]]:
    """Complete the committed requests that other members forwarded.

    Return the remaining local requests, and the ids of the forwarding members. Each member gets its
    results from its own FSM, so it does not wait for the leader's FSM, which may be stuck.
    """
    own = []
    members: dict[ServerID, None] = {}
    for index, apply in committed:
        if apply.origin and apply.origin != core.local_id:
            apply.release()
            members[apply.origin] = None
        else:
            own.append((index, apply))
    return own, list(members)
