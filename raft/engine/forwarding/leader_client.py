"""The client through which a node sends forwarded commands and read requests to the leader."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias, cast

from raft.compat.shared_format import shared_version_of
from raft.engine.context import World
from raft.engine.fsm.versions import Program, Versions
from raft.engine.state import NodeState
from raft.errors import PeerUnreachableError, RemoteError, RPCTimeoutError, describe_error
from raft.interfaces import Transport, WithForwarding
from raft.messages import (
    RPC,
    ForwardRequest,
    ForwardResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    Request,
    Response,
    RPCHeader,
)

Answer: TypeAlias = Callable[[Response | None, Exception | None], None]


class Line:
    """Sends requests to the current leader, which may be this node. Thread-safe.

    Methods raise `PeerUnreachableError` if nothing was sent. After any other error, the leader may
    have received the request.
    """

    def __init__(
        self,
        world: World,
        transport: Transport,
        header: RPCHeader,
        state: NodeState,
        deliver: Callable[[RPC], None],
        program: Program,
    ) -> None:
        self._runtime, self._config = world.runtime, world.config
        # Check once: `isinstance` on a protocol costs about a fifth as much as a whole command.
        self._transport = transport if isinstance(transport, WithForwarding) else None
        self.header = header
        self._state = state
        self._deliver = deliver
        self._program = program
        # Header of the leader that this server most recently followed.
        self.leader_said = RPCHeader()

    def is_possible(self) -> bool:
        """Return True if the transport supports forwarding."""
        return self._transport is not None

    def is_here(self) -> bool:
        """Return True if this node believes that it is the leader."""
        return self._state.leader()[1] == self.header.id

    def ask_here(self, request: Request, answer: Answer) -> None:
        """Deliver a request to this node, without waiting for the response.

        The request may be handled, and `answer` called, on the calling thread.
        """
        self._deliver(RPC(request, answer, is_awaited=True))

    def forward(self, request: ForwardRequest) -> ForwardResponse:
        """Send commands to the leader and return its response. Blocks, and never retries."""
        address, leader_id = self._leader()
        if leader_id == self.header.id:
            return cast(ForwardResponse, self._ask_here(request))
        if refusal := self._refuse_for(leader_id, request):
            return refusal
        return self._way().forward(leader_id, address, request, self._config.election_timeout)

    def _refuse_for(self, leader_id: str, request: ForwardRequest) -> ForwardResponse | None:
        """Reject commands locally if they need a `raft.shared` version that the leader may lack.

        A leader from an old release reports no versions and accepts every command, so the follower
        must check on its behalf. Return None if the request may be sent.
        """
        said, program = self.leader_said, self._program
        if program.parts is None or (said.id == leader_id and said.versions):
            return None
        used = program.used().shared
        needed = [shared_version_of(command) for _, command in request.commands]
        if max(needed, default=0) <= used:
            return None
        lacking = Versions().lacks(Versions(shared=max(needed)))
        reason = f"{leader_id} has not said that it knows {lacking}: install the same program there"
        places = tuple(place for place, version in enumerate(needed) if version > used)
        return ForwardResponse(said, 0, 0, reason, places)

    def read_index(self) -> ReadIndexResponse:
        """Ask the leader for the index that this server must apply before a linearizable read."""
        address, leader_id = self._leader()
        request = ReadIndexRequest(self.header)
        if leader_id == self.header.id:
            return cast(ReadIndexResponse, self._ask_here(request))
        return self._way().read_index(leader_id, address, request, self._config.election_timeout)

    def _way(self) -> WithForwarding:
        if self._transport is None:
            raise PeerUnreachableError("the transport does not support forwarding to the leader")
        return self._transport

    def _leader(self) -> tuple[str, str]:
        address, leader_id = self._state.leader()
        if not leader_id:
            raise PeerUnreachableError("no leader is known")
        return address, leader_id

    def _ask_here(self, request: Request) -> Response:
        answers: list[Response | Exception | None] = []
        answered = self._runtime.gate()

        def answer(response: Response | None, error: Exception | None) -> None:
            answers.append(error if response is None else response)
            answered.open()

        self.ask_here(request, answer)
        if not answered.wait(self._config.election_timeout):
            raise RPCTimeoutError("timed out waiting for the local node to handle the request")
        if isinstance(answers[0], Exception):
            raise RemoteError(describe_error(answers[0]))
        return cast(Response, answers[0])
