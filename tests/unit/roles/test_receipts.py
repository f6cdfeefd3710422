"""Test the tickets and receipts that a leader gives to a member whose commands must wait."""

import math
from itertools import count

import pytest

from raft.codec import decode_message, encode_message
from raft.engine.overload.workload import ApplyProgress
from raft.errors import ProtocolError
from raft.messages import AppendEntriesRequest, ForwardRequest, Receipt, RelayRequest
from raft.testing.script import header
from tests.unit.roles.fixtures import TERM, LeaderHarness

TIMEOUT = 0.05
TRY_AGAIN, TOO_LATE = 0, -1  # in place of an index


class BusyLeader(LeaderHarness):
    """A leader whose window is full, until `resume` lets its state machine go on."""

    def __init__(self, **config):
        super().__init__(storing=["n2", "n3"], **config)
        self._gate, self._numbers = self.runtime.event(), count()
        self.node.fsm.watch(lambda _: self._gate.wait(), lambda _: None)
        while not self.leader.hooks.commands.waiting():
            self.node.apply(b"row")
            self.runtime.advance(0.001)

    def resume(self):
        self._gate.set()
        self.runtime.advance(TIMEOUT)

    def send(self, *commands, timeout=math.inf, acknowledged=(), sender="n2", kind=ForwardRequest):
        line = {"timeouts": (timeout,) * len(commands), "acknowledged": tuple(acknowledged)}
        named = tuple((b"call/%b/%d" % (sender.encode(), next(self._numbers)), i) for i in commands)
        more = {"channel": b"c", "sequence": 1} if kind is RelayRequest else {}
        self.response = self.answer(kind(header(sender), named, **line, **more)).response
        return self.response

    def answer(self, request):
        asked = self.node.deliver(request)
        self.runtime.advance(0.011)  # a request may wait for those of other members
        return asked

    def receipts(self, **options):
        receipts = self.send(**options).receipts
        return {ticket: TOO_LATE if is_late else index for ticket, index, is_late in receipts}

    def index_of(self, command):
        return next((log.index for log in self.node.fsm.logs() if log.data == command), None)


@pytest.fixture
def busy():
    return BusyLeader()


def test_each_waiting_command_gets_a_ticket_and_later_the_index_of_its_entry(busy):
    before = busy.core.raft_log.last_index()
    ticket = busy.send(b"a", b"b").first_ticket
    assert (busy.response.first_index, busy.core.raft_log.last_index()) == (0, before)
    assert busy.receipts() == {}

    busy.resume()

    assert busy.receipts() == {ticket: busy.index_of(b"a"), ticket + 1: busy.index_of(b"b")}


@pytest.mark.parametrize("kind", [ForwardRequest, RelayRequest])
def test_a_command_whose_receipt_says_too_late_is_never_appended(busy, kind):
    ticket = busy.send(b"late", timeout=TIMEOUT, kind=kind).first_ticket

    busy.runtime.advance(TIMEOUT)

    assert busy.receipts() == {ticket: TOO_LATE}
    busy.resume()
    assert busy.index_of(b"late") is None


def test_a_receipt_is_repeated_until_its_own_member_acknowledges_it(busy):
    ticket = busy.send(b"late", timeout=0.0).first_ticket

    assert busy.receipts(sender="n3", acknowledged=[ticket]) == {}
    assert busy.receipts() == busy.receipts() == {ticket: TOO_LATE}
    assert busy.receipts(acknowledged=[ticket, ticket + 1]) == {}


def test_a_deposed_leader_tells_a_member_to_send_its_command_again(busy):
    ticket = busy.send(b"x").first_ticket
    busy.node.deliver(AppendEntriesRequest(header("n3"), TERM + 1))
    assert not busy.is_leading()

    response = busy.node.ask(ForwardRequest(header("n2"), ())).response

    assert response.receipts == (Receipt(ticket),)


def test_many_receipts_arrive_in_several_responses_that_can_be_decoded(busy):
    tickets, received = set(range(2**55, 2**55 + 3000)), set()
    for ticket in tickets:
        busy.core.receipts.add("n2", Receipt(ticket, is_too_late=True))

    latest = []
    for _ in range(3):
        response = decode_message(*encode_message(busy.send(acknowledged=latest)))
        latest = [each.ticket for each in response.receipts]
        received.update(latest)

    assert received == tickets


def test_a_transfer_returns_the_waiting_calls_to_their_members(busy):
    ticket = busy.send(b"x").first_ticket

    busy.transfer("n3", "n3:1")

    assert busy.receipts() == {ticket: TRY_AGAIN}


def test_the_waiting_calls_take_a_bounded_amount_of_memory():
    busy = BusyLeader(max_command_bytes=1000, max_pending_bytes=1000)

    ticket = busy.send(bytes(600), bytes(600), timeout=TIMEOUT).first_ticket
    assert busy.receipts() == {ticket + 1: TRY_AGAIN}
    busy.runtime.advance(TIMEOUT)
    later = busy.send(bytes(600)).first_ticket

    assert later not in busy.receipts()


def test_a_server_that_is_no_member_gets_no_ticket(busy):
    assert busy.send(b"x", sender="n9").first_ticket == 0
    assert "n9 is not a member" in busy.response.reason


@pytest.mark.parametrize("kind", [ForwardRequest, RelayRequest])
@pytest.mark.parametrize(
    "line",
    [
        {"timeouts": ()},
        {"timeouts": (math.nan,)},
        {"timeouts": (-1.0,)},
        {"progress": ApplyProgress(size=math.inf)},
        {"progress": ApplyProgress(cost=-1.0)},
        {"shedding_seconds": 1e300},
    ],
    ids=str,
)
def test_a_malformed_request_is_refused_and_does_no_harm(busy, line, kind):
    fields = {"timeouts": (1.0,)} | line
    if kind is RelayRequest:
        fields |= {"channel": b"c", "sequence": 1}
    asked = busy.answer(kind(header("n2"), ((b"call/n2/1", b"x"),), **fields))

    assert isinstance(asked.error, ProtocolError)
    busy.resume()
    assert (busy.is_leading(), busy.node.crashes, busy.index_of(b"x")) == (True, [], None)


@pytest.mark.parametrize("timeout", [0.0, 5e-324, 1e300, 1.7e308])
def test_an_extreme_timeout_does_no_harm(busy, timeout):
    ticket = busy.send(b"x", timeout=timeout).first_ticket

    busy.resume()

    assert (busy.is_leading(), busy.node.crashes) == (True, [])
    assert busy.receipts() == {ticket: busy.index_of(b"x") or TOO_LATE}


def test_a_member_that_reports_an_uncommitted_index_as_applied_opens_no_window(busy):
    before = busy.core.raft_log.last_index()

    busy.answer(ForwardRequest(header("n2"), (), progress=ApplyProgress(2**63, 1e6)))

    assert busy.core.raft_log.last_index() == before


@pytest.mark.parametrize("timeout", [math.inf, 60.0], ids=["no deadline", "deadline"])
@pytest.mark.parametrize(
    "config", [{"max_command_bytes": 100}, {"max_command_bytes": 100, "max_pending_bytes": 5000}]
)
def test_only_a_command_with_a_deadline_may_pass_one_that_is_refused(config, timeout):
    busy = BusyLeader(**config)
    ticket = busy.send(b"a", bytes(10_000), b"c", timeout=timeout).first_ticket

    busy.resume()

    receipts, passing = busy.receipts(), busy.index_of(b"c")
    assert (receipts[ticket], receipts[ticket + 1]) == (busy.index_of(b"a"), TRY_AGAIN)
    assert receipts[ticket + 2] == (passing or TRY_AGAIN)
    assert (passing is None) == (timeout == math.inf)
