"""Reads the answers for a node's clients from a peer, while its dataclass is in a snapshot.

Commands are forwarded and committed as usual, so a peer's session table soon has their results. The
busy node only reads, and whichever answer comes first counts. The peer passes a read barrier first,
so its answers are linearizable. After the snapshot, the node asks only while its backlog shrinks.

These wait for the local state machine instead:

- `apply`, the barriers and calls on the `Raft` object, whose callers may read the local state next.
- Commands without `ExactlyOnce`, because no peer keeps their results.
- A command in flight during an election, or one that raises a `RaftError`. Only this node can tell
  whether it took effect.
- A query whose method has lately taken over a second, a question above 1 MiB and a result above
  32 MiB, which would hold up the peer. A non-voter also keeps a method that it has never run.
- Everything with a hand-written machine, which may keep files that its clients read.
- Everything, if each other voter is down or busy, as in a digest or a switch, or runs other code.

The answers are encoded as in `relay.py`. A relay's channel would not do, because only the leader
serves it, and that may be busy.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from raft.consensus.context import NodeContext
from raft.consensus.state import NodeState
from raft.engine.forwarding.forwarded_calls import ForwardedCall, ForwardedCalls
from raft.engine.forwarding.leader_client import LeaderClient
from raft.engine.forwarding.read_index import FollowerReads
from raft.engine.forwarding.relay import BATCH_BYTES, MAX_ITEMS, RESULT, deliver_answer
from raft.engine.fsm.results import is_library_query
from raft.engine.fsm.runner import FsmRunner
from raft.engine.fsm.state_machine import Applier
from raft.errors import NotAppliedError, NoThreadError, RaftError, RPCTimeoutError
from raft.futures import AnyFuture, Future, IndexFuture
from raft.messages import RPC, AnswersRequest, AnswersResponse
from raft.runtime import Deadline, ThreadGroup
from raft.sessions import OPERATION_PREFIX, opens_session
from raft.types import MAX_COMMAND_BYTES, NO_INDEX, Server

_TOLERATED_WAIT = 0.01  # seconds of a snapshot, or of catching up, for which no peer is asked
_POLL_INTERVAL = 0.002  # seconds between two looks for waiting requests
_RETRY_INTERVAL = 0.05  # seconds until an unanswered request, such as a long poll, is asked again
_MAX_ANSWER_SECONDS = 0.1  # after this, a peer leaves the remaining queries to the next request
_MIN_PROGRESS = 0.1  # the share of its backlog that a node must clear in each round of catching up

_Waiter = ForwardedCall | Future[Any]


class PeerAnswers:
    """Asks on a thread that exists only while this node is busy, and answers busy peers."""

    def __init__(
        self,
        context: NodeContext,
        *,
        state: NodeState,
        threads: ThreadGroup,
        fsm: FsmRunner,
        leader_client: LeaderClient,
        calls: ForwardedCalls,
        reads: FollowerReads,
        is_dataclass: bool,
        describe_code: Callable[[], str],
    ) -> None:
        """Only servers for which `describe_code` returns the same text answer for each other."""
        self._runtime, self._config = context.runtime, context.config
        self._state, self._threads, self._fsm = state, threads, fsm
        self._leader_client, self._calls, self._reads = leader_client, calls, reads
        self._describe_code = describe_code
        self._stopped = context.runtime.event()
        # Another kind of machine may keep its state in files, which a client reads after a call.
        self._is_enabled = is_dataclass and self._leader_client.supports_forwarding()
        self.has_endpoint = False
        self.is_answered = False  # True while a peer's state machine stands in for this one
        self._queries: dict[Future[Any], bytes] = {}
        self._serving: set[Future[AnswersResponse]] = set()
        self._snapshots = 0  # only the thread of the latest one keeps asking
        self._failed_at: dict[str, float] = {}  # by peer

    def add_query(self, question: bytes, future: Future[Any]) -> None:
        """Let a peer answer a client's query, should this node become busy. Thread-safe."""
        if self._is_enabled and type(question) is bytes and len(question) <= BATCH_BYTES:
            self._queries[future] = question
            future.add_done_callback(lambda _: self._queries.pop(future))

    def on_snapshot(self) -> None:
        """Start asking, and send other busy nodes to their next peer. FSM thread only."""
        self._snapshots += 1
        for future in self._serving.copy():
            future.fail(NotAppliedError("this server is busy too"))
        if self._is_enabled and self.has_endpoint and self._peers():
            with suppress(NoThreadError):  # the clients then wait for the snapshot
                self._threads.spawn("answers", partial(self._run, self._snapshots))

    def stop(self) -> None:
        """Signal the asking thread to exit."""
        self._stopped.set()

    # ---- the busy node ----

    def _run(self, number: int) -> None:
        pause = _TOLERATED_WAIT
        due_at: dict[_Waiter, float] = {}  # of the requests that a peer has left unanswered
        goal, backlog = NO_INDEX, math.inf  # the commit index and the backlog when a round began
        while not self._stopped.wait(pause) and number == self._snapshots and self._is_busy():
            if not self._fsm.is_capturing and self._state.applied_index >= goal:
                # A node that is slower than its peers would ask forever. Each answer raises the
                # floor, so its own queries would never run.
                if self._fsm.backlog() > (1 - _MIN_PROGRESS) * backlog:
                    break
                goal, backlog = self._state.commit_index, self._fsm.backlog()
            self.is_answered = any(self._ask(peer, due_at) for peer in self._peers())
            pause = _POLL_INTERVAL if self.is_answered else _RETRY_INTERVAL
        self.is_answered = False

    def _is_busy(self) -> bool:
        fsm = self._fsm
        return fsm.is_capturing or fsm.backlog() * fsm.seconds_per_entry > _TOLERATED_WAIT

    def _await_commit(self, index: int) -> bool:
        """Return True once this node has a committed entry, and can apply it without a leader."""
        if self._state.commit_index < index:
            self._after_read_barrier(lambda _: None)  # the leader then announces its commits
        deadline = Deadline(self._runtime, self._config.election_timeout)
        while self._state.commit_index < index:
            if deadline.is_over() or self._stopped.wait(_POLL_INTERVAL):
                return False
        return True

    def _peers(self) -> list[Server]:
        """Return the other voters, with the leader first, unless it has failed to answer.

        While a query waits that may be slow, the leader comes last.
        """
        state = self._state.published()
        peers = [each for each in state.configuration.voters() if each.id != self._config.local_id]
        peers.sort(
            key=lambda each: (self._failed_at.get(each.id, -math.inf), each.id != state.leader_id)
        )
        if any(map(self._is_untried, self._queries.copy().values())):
            peers.sort(key=lambda each: each.id == state.leader_id)
        return peers

    def _is_untried(self, question: bytes) -> bool:
        return self._fsm.workload.query_seconds(question) is None and not is_library_query(question)

    def _is_slow(self, question: bytes) -> bool:
        """Return True if a query has taken longer here than a request to a peer may."""
        seconds = self._fsm.workload.query_seconds(question) or 0.0
        return seconds > self._config.election_timeout and not is_library_query(question)

    def _ask(self, peer: Server, due_at: dict[_Waiter, float]) -> bool:
        """Deliver a peer's answers to the requests that are due. Return False if it has failed."""
        due = self._due_requests(due_at)
        if not due:
            return True
        questions = tuple((key, question) for key, (question, _) in due.items())
        code = self._describe_code().encode()
        request = AnswersRequest(self._leader_client.header, code=code, queries=questions)
        response = None
        try:
            response = self._leader_client.ask_peer(peer, request)
        except RPCTimeoutError:  # a slow query must not occupy one peer after the other
            due_at.update({each: math.inf for _, each in due.values() if isinstance(each, Future)})
        except RaftError, OSError:
            pass  # it is down
        now = self._runtime.monotonic()
        if response is None or not response.index:
            failed = self._failed_at | {peer.id: now}
            self._failed_at = {i: at for i, at in failed.items() if self._state.address_of(i)}
            return False
        if not self._await_commit(response.index):
            return False
        self._fsm.queries.raise_floor(response.index)  # before a client can see that state
        answers = dict(response.answers)
        for key, (_, waiter) in due.items():
            if answers.get(key):
                deliver_answer(self._calls, waiter, answers[key])
            else:
                due_at[waiter] = math.inf if key in answers else now + _RETRY_INTERVAL
        return True

    def _due_requests(self, due_at: dict[_Waiter, float]) -> dict[bytes, tuple[bytes, _Waiter]]:
        """Return each request's question and waiter, by its key. That of a command is its id."""
        now = self._runtime.monotonic()
        waiting: list[tuple[bytes, bytes, _Waiter]] = []
        for call in self._calls.pending():
            # A caller in this process may read the machine's fields next, so it waits for them.
            is_for_client = call.future._is_remote() or opens_session(call.id)
            is_committed = NO_INDEX < call.future.index() <= self._state.commit_index
            has_session = call.id.startswith(OPERATION_PREFIX)
            if is_for_client and is_committed and has_session and not call.is_relayed:
                waiting.append((call.id, b"", call))
        # A non-voter may exist to keep slow reports away from the voters.
        is_voter = self._state.published().configuration.has_vote(self._config.local_id)
        for number, (future, question) in enumerate(self._queries.copy().items()):
            if not self._is_slow(question) and (is_voter or not self._is_untried(question)):
                waiting.append((b"%d" % number, question, future))
        due, size = dict[bytes, tuple[bytes, _Waiter]](), 0
        for key, question, waiter in waiting:
            if due_at.get(waiter, now) <= now and len(due) < MAX_ITEMS and size < BATCH_BYTES:
                due[key] = question, waiter
                size += len(key) + len(question)
        return due

    # ---- the peer ----

    def serve(self, rpc: RPC, request: AnswersRequest) -> None:
        """Respond to a busy member once the FSM thread has the answers. Never blocks."""
        future = Future[AnswersResponse]()

        def respond(_: object) -> None:
            self._serving.discard(future)
            error = future.exception(0)
            refusal = AnswersResponse(
                self._leader_client.header, self._state.term, reason=str(error)
            )
            rpc.respond(future.result(0) if error is None else refusal)

        def read(barrier: AnyFuture[int]) -> None:
            if (error := barrier.exception(0)) is not None:
                future.fail(error)
            else:
                self._fsm.queries.submit(partial(self._read_answers, request), future)

        self._serving.add(future)  # before the check, so that `on_snapshot` cannot miss it
        future.add_done_callback(respond)
        if not self._is_enabled or request.code != self._describe_code().encode():
            future.fail(NotAppliedError("this server runs other code"))
        elif self._fsm.is_capturing or not self._fsm.restores.is_ready():
            future.fail(NotAppliedError("this server is busy too"))
        else:
            self._after_read_barrier(read)

    def _after_read_barrier(self, callback: Callable[[AnyFuture[int]], None]) -> None:
        barrier = IndexFuture[int]()
        barrier.add_done_callback(callback)
        self._reads.add(barrier, Deadline(self._runtime, self._config.election_timeout / 2))

    def _read_answers(self, request: AnswersRequest, machine: Applier) -> AnswersResponse:
        """Omit what has no answer yet. An empty answer means that asking again is useless."""
        answers, size, deadline = [], 0, Deadline(self._runtime, _MAX_ANSWER_SECONDS)
        for key, question in request.queries[:MAX_ITEMS]:
            is_command = key.startswith(OPERATION_PREFIX)
            if not is_command and self._is_slow(question):
                answers.append((key, b""))
                continue
            data = (
                machine.stored_answer(key) if is_command else self._fsm.queries.answer_now(question)
            )
            if data:
                answers.append((key, RESULT + data if len(data) <= MAX_COMMAND_BYTES else b""))
                size += len(key) + len(data)
            if size >= BATCH_BYTES or deadline.is_over():
                break
        # Beyond the commit index, the state is a user's restore that may still be rolled back.
        index = machine.index
        index = index if index <= self._state.commit_index else NO_INDEX
        return AnswersResponse(
            self._leader_client.header, self._state.term, index, answers=tuple(answers)
        )
