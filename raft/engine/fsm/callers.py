"""Finds the caller that waits for an entry's result, whether the command was local or forwarded."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from raft.consensus.inbox_messages import Apply
from raft.engine.forwarding.forwarded_calls import ForwardedCalls
from raft.futures import Future
from raft.types import Log


@dataclass(frozen=True, slots=True)
class Callers:
    """The callers that wait for this server's state machine to apply their commands."""

    forwarded: ForwardedCalls  # commands that this server has forwarded to the leader
    # Commands that it has appended as the leader, by log index. The runner's lock guards changes.
    local: dict[int, Apply] = field(default_factory=dict)

    def future_of(self, log: Log) -> Future[Any] | None:
        """Return the future with which a caller of this server waits for an entry's result."""
        caller = self.local.get(log.index)
        return self.forwarded.future_of(log) or (None if caller is None else caller.future)

    def find_awaited(self, logs: Sequence[Log]) -> Sequence[object]:
        """Return a true value for each entry whose caller is on this server, or () for none."""
        forwarded, local = self.forwarded.find(logs), self.local
        if not local:
            return forwarded
        own = [
            (i := local.get(log.index)) and (not i.origin or i.future._is_remote()) for log in logs
        ]
        return [a or b for a, b in zip(own, forwarded, strict=True)] if forwarded else own
