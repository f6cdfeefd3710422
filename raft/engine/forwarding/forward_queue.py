"""Holds forwarded commands briefly, so that all hosts share a round.

A round of replication costs about as much for one host's commands as for those of all hosts. So a
command waits for the round in flight. A worker with short steps sends its next command soon after
a result, and so do the callers of a host that has sent many commands at once, so the command waits
for those too. If they do not come in time, the next rounds do not wait. With twelve callers, these
predictions double the commands in a round, and save a fifth of the processor time.

The wait costs little while a round is mostly work. If a majority needs a distant server, it is
mostly travel, during which rounds could overlap. Then only the commands of durable functions wait.

A held request has not been checked or appended, so holding it is like a delay in the network.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from raft.interfaces import PartsFSM
from raft.messages import RPC, ForwardRequest
from raft.types import ServerID

_MAX_WAIT = 0.01  # seconds for which a request is held at most
# Each wait in vain doubles the number of waits that are skipped. The limit lets members share
# rounds again when the load changes.
_MAX_SKIPPED_WAITS = 255
_MANY_COMMANDS = 3  # a single caller causes at most two at once: a start, and a worker's claim


class Forwarded(NamedTuple):
    """A request that has not been answered yet."""

    rpc: RPC
    request: ForwardRequest
    # For a command in the line that has no deadline: the tickets of those that came with it and
    # were refused. They share this list.
    refused: Sequence[int] = ()


class ForwardQueue:
    """Decides when forwarded requests are appended. Used only by the holder of the role lock."""

    def __init__(
        self,
        shared_fsm: PartsFSM | None,
        is_in_flight: Callable[[], bool],
        now: Callable[[], float],
        distant: Callable[[], set[ServerID]] = set,
    ) -> None:
        """`distant` returns the voters whose next request would come too late for a round."""
        self._distant = distant
        self._shared_fsm, self._is_in_flight, self._now = shared_fsm, is_in_flight, now
        self._held: list[Forwarded] = []
        self._expected: set[ServerID] = set()  # the servers that the next round waits for
        self._sent_many: set[ServerID] = set()  # the servers with many commands in the last round
        self._until = 0.0
        self._waits_to_skip = self._skip_backoff = 0

    def add(
        self, rpc: RPC, request: ForwardRequest, *, is_alone: bool = False, is_near: bool = False
    ) -> list[Forwarded]:
        """Queue a request, and return those that must be appended now.

        `is_alone` means that the cluster has one server, so that a round is only a write. `is_near`
        means that a majority of the voters is on a fast network.
        """
        if not self._held and self._is_in_flight():
            self._until = self._now() + _MAX_WAIT
        self._held.append(Forwarded(rpc, request))
        is_round_due = len(self._held) > 1 or self._now() < self._until
        if is_alone or self._waits_to_skip or not is_round_due:
            return self.take()
        fsm = self._shared_fsm
        may_wait = is_near or all(fsm and fsm.may_wait(data) for _, data in request.commands)
        return self.take_if_due() if may_wait else self.take()

    def on_commit(self) -> list[Forwarded]:
        """Note a commit, and return the requests that must be appended now."""
        # The deadline of a held request never moves, or a stream of commits could hold it forever.
        if not self._held and not self._is_in_flight():
            self._until = self._now() + _MAX_WAIT
        return self.take_if_due()

    def deadline(self) -> float:
        """Return the time at which to call `take_if_due`, or infinity if nothing is held."""
        return self._until if self._held else math.inf

    def take_if_due(self) -> list[Forwarded]:
        """Return the held requests if they have nothing to wait for, or have waited too long."""
        if not self._held:
            return []
        senders = {each.request.header.id for each in self._held}
        if senders >= self._expected and not self._is_in_flight():
            self._skip_backoff //= 2 if len(senders) > 1 else 1
            return self.take()
        if self._now() < self._until:
            return []
        held = self.take()
        self._waits_to_skip = self._skip_backoff
        self._skip_backoff = min(2 * self._skip_backoff + 1, _MAX_SKIPPED_WAITS)
        return held

    def take(self) -> list[Forwarded]:
        """Return all held requests, in the order of their arrival."""
        held, self._held, fsm = self._held, [], self._shared_fsm
        if held:
            self._waits_to_skip = max(0, self._waits_to_skip - 1)
            # Callers are expected for two rounds, because a late one may arrive alone in between.
            self._expected, self._sent_many = self._sent_many, set()
        for _, request, _ in held:
            sender = request.header.id
            if len(request.commands) >= _MANY_COMMANDS and sender not in self._distant():
                self._sent_many.add(sender)
                self._expected.add(sender)
            elif fsm and any(fsm.is_from_busy_worker(data) for _, data in request.commands):
                self._expected.add(sender)
        return held
