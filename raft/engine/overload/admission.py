"""Keeps the leader's log short, by letting the application's commands wait in one line.

An appended command must be applied, even if its caller has long given up, and it delays every lock
and read behind it. A waiting command can still be refused without an effect. So the leader counts
the unapplied commands, and appends another only while there is room in the window.

It counts against the state machine that has got furthest, its own or that of a member with calls.
So a slow leader, or its snapshot, does not hold up the other hosts.

Of a request's commands without a deadline, only a prefix is appended, because they may depend on
their order (`forwarding/chain.py`). The library's own commands neither wait nor count.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import cast

from raft._deadlines import OVERLOADED, ExpiringFuture
from raft.consensus.backpressure import ByteBudget
from raft.consensus.inbox_messages import Apply
from raft.engine.forwarding.forward_queue import Forwarded
from raft.engine.overload.line import Waiting, WaitingLine
from raft.engine.overload.window import MIN_SIZE, WINDOW_SECONDS
from raft.engine.overload.workload import ApplyProgress
from raft.engine.services import Services
from raft.engine.versions.tracker import LIBRARY_PREFIX, is_library_command
from raft.errors import EnqueueTimeoutError, ProtocolError
from raft.messages import RPC, ForwardRequest, ForwardResponse, Receipt, Response
from raft.sessions import opens_session
from raft.types import NO_INDEX, LogType, ServerID

# Commands pass a full window only if they would be in time at this many times their latest cost.
_BYPASS_FACTOR = 4
_APPLY_HOST = ""  # the host in the line for the commands of `apply`
_COMMAND = LogType.COMMAND

# A waiting call is a request with a single command, whose response becomes a receipt. It is checked
# only when its turn comes, so its wait is like a delay in the network.
type Command = Apply | Forwarded


class CommandAdmission:
    """Decides which commands are appended now. Used only by the holder of the role lock."""

    def __init__(self, core: Services, term: int) -> None:
        self._core, self._term = core, term
        self._now, self._window = core.runtime.monotonic, core.fsm.window
        self.line = WaitingLine[Command]()
        self._call_bytes = ByteBudget(core.runtime, core.config.max_pending_bytes)
        self._unapplied: deque[int] = deque()  # the indexes of the commands that count
        self._progress = ApplyProgress()
        self._shedding_until = -math.inf  # because a member's call has timed out
        self._last_arrival = -math.inf  # of a local command in the line
        self._timed_entry: tuple[int, float] | None = None  # an index, and when it was appended
        self._last_commit_seconds, self._commit_seconds = math.inf, 0.0
        self.deadline = math.inf  # for the next call of `take_due`

    # ---- counting ----

    def record_appended(self, applies: Sequence[Apply], first_index: int) -> None:
        """Count the application's commands among new entries."""
        self._unapplied.extend(
            [
                index
                for index, each in enumerate(applies, first_index)
                if each.type is _COMMAND and not each.data.startswith(LIBRARY_PREFIX)
            ]
        )

    def record_dispatch(self, index: int, now: float) -> None:
        """Start to time the commit of a new entry, unless that of another is being timed."""
        self._timed_entry = self._timed_entry or (index, now)

    def record_commit(self, index: int) -> None:
        """Measure how long a commit takes. A single stall does not count."""
        if self._timed_entry is not None and self._timed_entry[0] <= index:
            seconds, self._timed_entry = self._now() - self._timed_entry[1], None
            self._commit_seconds = min(seconds, self._last_commit_seconds)
            self._last_commit_seconds = seconds

    def read_request(self, request: ForwardRequest) -> None:
        """Take note of what a member says about itself, or raise `ProtocolError`."""
        progress, shedding = ApplyProgress(*request.progress), request.shedding_seconds
        is_bounded = all(0.0 <= each < 2**32 for each in (shedding, progress.size, progress.cost))
        has_timeouts = len(request.timeouts) == len(request.commands)
        if not (is_bounded and has_timeouts and all(each >= 0.0 for each in request.timeouts)):
            raise ProtocolError("a forwarded request has an invalid timeout or progress")
        self._record_progress(progress)
        self._shedding_until = max(self._shedding_until, self._now() + shedding)

    def _record_progress(self, progress: ApplyProgress) -> None:
        """Stop counting the commands that a state machine has applied."""
        if self._progress.applied_index <= progress.applied_index <= self._core.state.commit_index:
            self._progress, unapplied = progress, self._unapplied
            while unapplied and unapplied[0] <= progress.applied_index:
                unapplied.popleft()

    def _room(self) -> int:
        window = self._window
        self._record_progress(
            ApplyProgress(self._core.state.applied_index, window.size(), window.cost)
        )
        size = self._progress.size * (1.0 + self._commit_seconds / WINDOW_SECONDS)
        return max(MIN_SIZE, int(size)) - len(self._unapplied)

    def _seconds_needed(self, commands_ahead: int, cost: float) -> float:
        commands_ahead += len(self._unapplied)
        if not commands_ahead and self._window.is_idle():
            return 0.0  # only a command can correct the cost
        return max(self._commit_seconds, commands_ahead * cost) + cost

    # ---- arrivals ----

    def admit_applies(self, batch: list[Apply]) -> list[Apply]:
        """Return the local commands and barriers that need not wait. The others join the line."""
        if not self.line.count and len(batch) <= self._room():
            return batch
        admitted, now, idle = [], self._now(), self._window.idle_seconds()
        for each in batch:
            if each.type is _COMMAND:
                must_wait = not is_library_command(each.data)
            else:  # a barrier with extensions is the library's own
                must_wait = not each.extensions and self.line.has_host(_APPLY_HOST)
            if must_wait:
                future, is_barrier = each.future, each.type is not _COMMAND
                expires_at = future.expires_at if isinstance(future, ExpiringFuture) else math.inf
                # Commands of one batch may join different lanes, and must not tie for the oldest.
                now = self._last_arrival = max(now, math.nextafter(self._last_arrival, math.inf))
                host = self._core.local_id if each.is_call else _APPLY_HOST
                self.line.add(host, Waiting(each, now, expires_at, idle, is_barrier))
            else:
                admitted.append(each)
        return admitted

    def has_room_for(self, batch: list[Forwarded]) -> bool:
        """Return True if all commands of the requests may be appended at once."""
        count = sum([len(each.request.commands) for each in batch])
        return not self.line.count and count <= self._room()

    def admit_requests(self, batch: list[Forwarded]) -> list[Forwarded]:
        """Return the forwarded requests that need not wait. The others get tickets."""
        admitted = []
        for each in batch:
            try:
                admitted += self._issue_tickets(each.rpc, each.request)
            except ProtocolError as error:  # its numbers are checked only when they are needed
                each.rpc.respond(None, error)
        return admitted

    def _issue_tickets(self, rpc: RPC, request: ForwardRequest) -> list[Forwarded]:
        """Put the commands of a request into the line, and return those of the library."""
        core, sender, timeouts = self._core, request.header.id, request.timeouts
        self.read_request(request)
        is_exempt = [is_library_command(data) or opens_session(i) for i, data in request.commands]
        if all(is_exempt) or core.membership.latest.server(sender) is None:
            return [Forwarded(rpc, request)]
        first_ticket = core.receipts.issue_tickets(len(request.commands))
        rpc.respond(ForwardResponse(core.header, self._term, first_ticket=first_ticket))
        exempt, now, idle = [], self._now(), self._window.idle_seconds()
        no_wait, refused_in_order = self._call_bytes.no_wait, list[int]()
        is_full = False  # for the commands without a deadline
        for place, command in enumerate(request.commands):
            ticket, size = first_ticket + place, 0 if is_exempt[place] else sum(map(len, command))
            single = replace(request, commands=(command,))
            is_ordered = timeouts[place] == math.inf and not is_exempt[place]
            refused = refused_in_order if is_ordered else []
            on_response = partial(self._add_receipt, sender, ticket, size, refused)
            call = Forwarded(RPC(single, on_response), single, refused)
            if is_exempt[place]:
                exempt.append(call)
            elif not (is_ordered and is_full) and self._call_bytes.acquire(size, no_wait):
                expires_at = now + timeouts[place]
                self.line.add(sender, Waiting(call, now, expires_at, idle))
            else:
                is_full |= is_ordered
                core.receipts.add(sender, Receipt(ticket))
        return exempt

    def _add_receipt(
        self,
        sender: ServerID,
        ticket: int,
        size: int,
        refused: list[int],
        response: Response | None,
        error: Exception | None,
    ) -> None:
        self._call_bytes.release(size)
        if not (isinstance(response, ForwardResponse) and response.first_index):
            refused.append(ticket)
        if isinstance(response, ForwardResponse):
            self._core.receipts.add(sender, Receipt(ticket, response.first_index))
        elif isinstance(error, EnqueueTimeoutError):  # another error ends the term
            self._core.receipts.add(sender, Receipt(ticket, is_too_late=True))

    # ---- departures ----

    def take_due(self) -> list[Command]:
        """Refuse the commands that have expired, and return those whose turn has come."""
        line, fsm = self.line, self._core.fsm
        fsm.has_waiting_commands = True  # before counting, so that no batch can be missed
        room, now, idle = self._room(), self._now(), self._window.idle_seconds()
        line.is_shedding = now < self._shedding_until or fsm.workload.shedding_seconds() > 0.0
        for each in line.take_expired(now):
            if isinstance(each, Apply):
                self._refuse(each)
            else:
                each.rpc.respond(None, EnqueueTimeoutError(OVERLOADED))
        due: list[Command] = []
        least_cost = _BYPASS_FACTOR * min(self._progress.cost, self._window.latest_cost)
        while True:
            if len(due) < room:
                needed = self._seconds_needed(len(due), self._progress.cost)
                command = line.take_next(now, needed)
            else:
                needed = self._seconds_needed(len(due), least_cost)
                command = line.take_delayed(now, needed, idle)
            if command is None:
                break
            if isinstance(command, Forwarded) and command.refused:  # it must not use up the room
                command.rpc.respond(ForwardResponse(self._core.header, self._term))
            else:
                due.append(command)
        self._schedule()
        return due

    def _schedule(self) -> None:
        self.deadline = self.line.next_event(self._now(), self._window.idle_seconds())
        self._core.fsm.has_waiting_commands = self.line.count > 0

    def claim(self, batch: list[Apply]) -> list[Apply]:
        """Return the commands that may be appended, and fail those that would be late."""
        return [
            each for each in batch if type(each.future) is not ExpiringFuture or self._claim(each)
        ]

    def _claim(self, apply: Apply) -> bool:
        future = cast(ExpiringFuture, apply.future)
        left = future.expires_at - self._now()
        if left > 0.0 and not self._core.fsm.is_too_far_behind(left) and future.claim():
            return True
        self._refuse(apply)
        return False

    def _refuse(self, apply: Apply) -> None:
        self._core.fsm.expire(cast(ExpiringFuture, apply.future))
        apply.fail(EnqueueTimeoutError(OVERLOADED))  # which frees its memory

    def take_applies(self) -> list[Command]:
        """Return the commands of `apply` that can be in time, because this leader is leaving."""
        now, taken = self._now(), 0

        def is_wanted(waiting: Waiting[Command]) -> bool:
            nonlocal taken
            is_in_time = waiting.expires_at > now + self._seconds_needed(taken, self._progress.cost)
            is_taken = isinstance(waiting.command, Apply) and is_in_time
            taken += is_taken
            return is_taken

        commands = self.line.take_all(is_wanted)
        self._schedule()
        return commands

    def clear(self) -> list[Apply]:
        """Let the members send their calls again, and return the local commands."""
        commands = self.line.take_all()
        self._schedule()
        for each in commands:
            if isinstance(each, Forwarded):
                each.rpc.respond(ForwardResponse(self._core.header, self._term, NO_INDEX))
        return [each for each in commands if isinstance(each, Apply)]
