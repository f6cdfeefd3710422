"""Tells a node what has become of its calls that wait in the leader's line.

The leader answers each request at once, so that a lock's renewal never waits behind other calls. If
the commands must wait, the answer gives each a *ticket*. Once a command has been appended or
refused, every later response carries its *receipt*, until the node acknowledges that.

Only a receipt proves that a waiting command had no effect, or the end of its term in the log.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import islice

from raft.consensus.context import NodeContext
from raft.consensus.state import NodeState
from raft.engine.forwarding.forwarded_calls import ForwardedCall, ForwardedCalls
from raft.messages import RPC, ForwardRequest, ForwardResponse, Receipt, RelayRequest, Response
from raft.types import ServerID

_TICKET_BYTES = 7  # of the random first ticket, which keeps those of different servers apart
_MAX_RECEIPTS = 1024  # in one response, which the codec limits; twice the commands of a request


class Tickets:
    """A node's waiting calls. `add` and `deliver` are thread-safe; the rest is the forwarder's."""

    def __init__(
        self,
        calls: ForwardedCalls,
        wake: Callable[[], None],
        on_refused: Callable[[ForwardedCall, bool], None],
    ) -> None:
        """`on_refused` gets a call that was not appended, and whether it was too late."""
        self._calls, self._wake, self._on_refused = calls, wake, on_refused
        self.waiting: dict[int, ForwardedCall] = {}
        self._own_receipts: deque[Receipt] = deque()
        self._oldest_term: float = math.inf  # no ticket is from an earlier term
        self.acknowledged: tuple[int, ...] = ()

    def add(self, batch: Sequence[ForwardedCall], response: ForwardResponse) -> None:
        """Record that the calls wait at the leader, which has responded with their tickets."""
        for ticket, call in enumerate(batch, response.first_ticket):
            call.ticket, call.sent_in = ticket, (response.term, call.sent_in[1])
            self.waiting[ticket] = call
            self._oldest_term = min(self._oldest_term, response.term)

    def deliver(self, receipt: Receipt) -> None:
        """Queue a receipt from this node's own line."""
        self._own_receipts.append(receipt)
        self._wake()

    def receive(self, receipts: Sequence[Receipt]) -> None:
        """Handle the receipts in a response. The next request acknowledges them."""
        self.acknowledged = tuple([each.ticket for each in receipts]) if receipts else ()
        for each in receipts:
            self._handle_receipt(*each)

    def settle(self, term: int) -> None:
        """Handle this node's own receipts, and the tickets from before its current `term`."""
        while self._own_receipts:
            self._handle_receipt(*self._own_receipts.popleft())
        if self.waiting and self._oldest_term < term:
            self._resend_lost(term)

    def _handle_receipt(self, ticket: int, index: int, is_too_late: bool) -> None:
        call = self.waiting.pop(ticket, None)
        if call is None or call.ticket != ticket:
            return  # it says nothing about a later attempt
        if not index:
            self._on_refused(call, is_too_late)
        elif call.is_relayed:
            call.future.set_index(index)
        else:
            self._calls.record_entry(call, index, call.sent_in[0])

    def _resend_lost(self, term: int) -> None:
        """Resend the calls that a leader before `term` has dropped. The relay resends its own."""
        calls = self._calls
        for ticket, call in self.waiting.copy().items():
            sent_in, restores = call.sent_in
            if call.ticket != ticket or call.future.done():
                del self.waiting[ticket]
            elif sent_in < term and restores != calls.restores and not call.is_relayed:
                calls.retry_or_fail(call)  # a snapshot may cover the command
            else:
                calls.resend_if_lost(call)
        terms = [call.sent_in[0] for call in self.waiting.copy().values()]
        self._oldest_term = min(terms, default=math.inf)


class Receipts:
    """The receipts that members have yet to acknowledge, even after the term. Main thread."""

    def __init__(self, context: NodeContext, state: NodeState, own_tickets: Tickets) -> None:
        self._local_id, self._state, self._own_tickets = context.config.local_id, state, own_tickets
        self._next_ticket = 1 + int.from_bytes(context.runtime.random_bytes(_TICKET_BYTES))
        self._by_member: dict[ServerID, dict[int, Receipt]] = {}

    def issue_tickets(self, count: int) -> int:
        """Return the first of `count` new tickets."""
        self._next_ticket += count
        return self._next_ticket - count

    def add(self, member: ServerID, receipt: Receipt) -> None:
        """Record what has become of a waiting command."""
        if member == self._local_id:
            self._own_tickets.deliver(receipt)
            return
        if member not in self._by_member:
            kept = self._by_member.items()
            self._by_member = {i: each for i, each in kept if self._state.address_of(i)}
        self._by_member.setdefault(member, {})[receipt.ticket] = receipt

    def attach(self, rpc: RPC, request: ForwardRequest) -> RPC:
        """Drop the receipts that a request acknowledges. Return an RPC that sends the others."""
        member = request.header.id
        if not (self._by_member.get(member) or isinstance(request, RelayRequest)):
            return rpc  # only a relay's response may take long, so a new receipt can wait
        for ticket in request.acknowledged:
            self._by_member.get(member, {}).pop(ticket, None)

        def respond(response: Response | None, error: Exception | None) -> None:
            if isinstance(response, ForwardResponse) and (receipts := self._by_member.get(member)):
                oldest = tuple(islice(receipts.values(), _MAX_RECEIPTS))
                response = replace(response, receipts=oldest)
            rpc.respond(response, error)

        return RPC(request, respond)
