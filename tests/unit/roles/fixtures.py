"""Test harness that runs the leader role as a task, with scripted peers and a controllable disk."""

from dataclasses import replace

from raft.consensus.inbox_messages import (
    ChangeConfiguration,
    ReadBarrier,
    TransferLeadership,
    VerifyLeader,
)
from raft.consensus.leader import Leader
from raft.consensus.state import HardState
from raft.errors import PeerUnreachableError
from raft.futures import Future, IndexFuture
from raft.messages import AppendEntriesRequest, AppendEntriesResponse, ServerReport
from raft.runtime import Deadline
from raft.testing.script import ScriptedNode, entries, header, servers
from raft.types import RaftState

TERM = 2
NOOP = 3  # index of the leader's no-op entry, which follows the configuration and one command
THREE = servers("n1", "n2", "n3")


def failing(_):
    """Raise OSError. Used as a write hook to simulate a failed disk."""
    raise OSError("disk")


class LeaderHarness:
    """A leader in term 2, with scripted peers.

    Peers in `beating` respond to heartbeats, and peers in `storing` acknowledge entries. `term` is
    the term in their responses. `promise` is their lease promise: the number of milliseconds for
    which they will not vote for another server.
    """

    def __init__(
        self, configuration=THREE, storing=(), log=None, committed=0, fsm_failure=None, **config
    ):
        self.node = ScriptedNode(
            configuration=configuration,
            log=entries(2, terms=(1,)) if log is None else log,
            hard_state=HardState(TERM, "n1", "n1:1"),
            config={"leader_lease_timeout": 0.1} | config,
        )
        self.core, self.runtime = self.node.core, self.node.runtime
        self.transport, self.state = self.node.transport, self.node.core.state
        self.beating, self.storing = {"n2", "n3", "n4", "n5"}, set(storing)
        self.term = TERM
        self.promise = 0
        self.incarnations = {}  # by peer id, for the peers that report an incarnation
        self.runs = {}
        self.priorities = {}
        self.lagging = set()  # the peers that report that they should not lead
        self.transport.has_pipelines = False
        self.transport.respond = self._respond
        self.core.fsm.restores.failure = fsm_failure
        self.core.apply_committed(committed)
        self.leader = self.node.start(Leader)

    def _respond(self, call):
        if not isinstance(call.request, AppendEntriesRequest):
            return None
        wanted = self.beating if call.request.is_heartbeat() else self.storing
        if call.server_id not in wanted:
            return None
        last = call.request.prev_log_index + len(call.request.entries)
        promise = self.promise if call.request.is_heartbeat() else 0
        peer = replace(
            header(call.server_id), incarnation=self.incarnations.get(call.server_id, "")
        )
        report = ServerReport(
            priority=self.priorities.get(call.server_id, 0),
            is_unhealthy=call.server_id in self.lagging,
        )
        return AppendEntriesResponse(
            peer,
            self.term,
            last,
            success=self.term == TERM,
            promise=promise,
            epoch=self.runs.get(call.server_id, 0),
            report=call.request.report and report,
        )

    def store(self, *peers):
        """Make these peers acknowledge entries from now on, including pending requests."""
        self.storing |= set(peers)
        for call in self.transport.open_calls(AppendEntriesRequest):
            result = self._respond(call)
            if result is not None:
                call.answer(result)
        self.runtime.run()

    def advance_far_away(self, seconds, way):
        """Advance the clock by `seconds`, delaying each peer response by `way` seconds."""
        self.beating.clear()
        asked, end = {}, self.runtime.now + seconds
        while self.runtime.now < end:
            self.runtime.advance(0.005)
            for call in self.transport.open_calls(AppendEntriesRequest):
                if self.runtime.now - asked.setdefault(call, self.runtime.now) >= way:
                    last = call.request.prev_log_index + len(call.request.entries)
                    peer = header(call.server_id)
                    call.answer(AppendEntriesResponse(peer, TERM, last, success=True))
        self.runtime.run()

    def empty(self, peer):
        """Simulate disk loss: make `peer` report one incarnation and then a different one."""
        for incarnation in ("old", "new"):
            self.incarnations[peer] = incarnation
            self.runtime.advance(0.03)

    def shut_disk(self):
        """Block writes to the leader's log store, and return the event that unblocks them."""
        door = self.runtime.event()
        self.node.store.before_write = lambda _: door.wait()
        return door

    def change(self, kind, server_id, address="", prev_index=0, timeout=None, catch_up=False):
        future = IndexFuture(self.node.host)
        deadline = Deadline(self.runtime, timeout)
        return self.ask(
            ChangeConfiguration(kind, server_id, address, prev_index, future, deadline, catch_up)
        )

    def refuse_connections(self, peer):
        """Fail the pending requests to `peer`, as if it had not started."""
        for call in self.transport.open_calls(AppendEntriesRequest):
            if call.server_id == peer:
                call.answer(PeerUnreachableError("connection refused"))
        self.runtime.run()

    def verify(self):
        return self.ask(VerifyLeader(Future(self.node.host)))

    def read(self, lease=False):
        return self.ask(ReadBarrier(IndexFuture(self.node.host), lease=lease))

    def transfer(self, server_id="", address=""):
        return self.ask(TransferLeadership(server_id, address, Future(self.node.host)))

    def ask(self, message):
        """Submit a client message to the inbox, run all ready tasks, and return its future."""
        self.core.inbox.submit(message, Deadline(self.runtime, None))
        self.runtime.run()
        return message.future

    def is_leading(self):
        return self.state.role is RaftState.LEADER

    def sent_to(self, peer):
        """Return the (index, term) of every entry that was sent to `peer`."""
        return {
            (log.index, log.term)
            for call in self.transport.calls
            if call.server_id == peer and isinstance(call.request, AppendEntriesRequest)
            for log in call.request.entries
        }
