"""The field `line` of a `ForwardRequest` and its response (`engine/overload/tickets.py`)."""

import struct
from collections.abc import Sequence
from itertools import starmap
from typing import NamedTuple

from raft.errors import ProtocolError

# In a receipt, in place of an index: the command was not appended, and never will be.
TRY_AGAIN, TOO_LATE = 0, -1

_REQUEST = struct.Struct(">dQddI")  # the first fields, and the number of acknowledged tickets
_TICKET = struct.Struct(">Q")
_RECEIPT = struct.Struct(">Qq")


class ApplyProgress(NamedTuple):
    """How far a state machine has got, and the size and cost of its `Window`."""

    applied_index: int = 0
    size: float = 0.0
    cost: float = 0.0


class LineRequest(NamedTuple):
    """Allows the leader to let the commands of a request wait."""

    shedding_seconds: float  # see `Workload.shedding_seconds`
    progress: ApplyProgress
    acknowledged: Sequence[int]  # the tickets whose receipts have arrived
    timeouts: Sequence[float]  # the seconds for which each command may wait; may be infinite

    def encode(self) -> bytes:
        """Return the field's bytes."""
        tickets, timeouts = self.acknowledged, self.timeouts
        head = _REQUEST.pack(self.shedding_seconds, *self.progress, len(tickets))
        return head + struct.pack(f">{len(tickets)}Q{len(timeouts)}d", *tickets, *timeouts)

    @classmethod
    def decode(cls, data: bytes, commands: int) -> LineRequest:
        """Decode the field of a request with so many commands, or raise `ProtocolError`."""
        try:
            shedding, applied_index, size, cost, tickets = _REQUEST.unpack_from(data)
            values = struct.unpack_from(f">{tickets}Q{commands}d", data, _REQUEST.size)
        except struct.error:
            raise ProtocolError("ForwardRequest.line is too short") from None
        timeouts = values[tickets:]
        is_bounded = 0.0 <= shedding < 2**32 and 0.0 <= size < 2**32 and 0.0 <= cost < 2**32
        if not is_bounded or [each for each in timeouts if not each >= 0.0]:
            raise ProtocolError("ForwardRequest.line has an invalid number")
        return cls(shedding, ApplyProgress(applied_index, size, cost), values[:tickets], timeouts)


class LineResponse(NamedTuple):
    """Says whether the commands of a request wait, and what became of earlier ones."""

    first_ticket: int = 0  # the others follow consecutively; 0 if the commands do not wait
    receipts: Sequence[tuple[int, int]] = ()  # each is a ticket and the index of its command

    def encode(self) -> bytes:
        """Return the field's bytes."""
        return _TICKET.pack(self.first_ticket) + b"".join(starmap(_RECEIPT.pack, self.receipts))

    @classmethod
    def decode(cls, data: bytes) -> LineResponse:
        """Decode the field, which may be empty, or raise `ProtocolError`."""
        if not data:
            return cls()
        try:
            return cls(
                _TICKET.unpack_from(data)[0], list(_RECEIPT.iter_unpack(data[_TICKET.size :]))
            )
        except struct.error:
            raise ProtocolError("ForwardResponse.line has an invalid length") from None
