"""Base class for the RPCs of a transport that consist of one request and one response."""

from abc import ABC, abstractmethod
from typing import TypeVar

from raft.messages import (
    AdminRequest,
    AdminResponse,
    AppendEntriesRequest,
    AppendEntriesResponse,
    ForwardRequest,
    ForwardResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    Request,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    Response,
    SettingsRequest,
    SettingsResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from raft.types import ServerAddress, ServerID

R = TypeVar("R", bound=Response)  # copies of examples/grpc_app import this name


class Calls(ABC):
    """Implements the unary RPC methods of `raft.interfaces.Transport` on top of `_call`."""

    @abstractmethod
    def _call(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: Request,
        kind: type[R],
        timeout: float | None,
    ) -> R:
        """Send a request and block until its response arrives.

        `timeout` is in seconds; None selects the transport's default. Raise `TransportError` if the
        response is not an instance of `kind`.
        """

    def append_entries(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: AppendEntriesRequest,
        timeout: float | None = None,
    ) -> AppendEntriesResponse:
        """Send an AppendEntries RPC and wait for the response."""
        return self._call(server_id, address, request, AppendEntriesResponse, timeout)

    def request_vote(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: RequestVoteRequest,
        timeout: float | None = None,
    ) -> RequestVoteResponse:
        """Send a RequestVote RPC and wait for the response."""
        return self._call(server_id, address, request, RequestVoteResponse, timeout)

    def request_pre_vote(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: RequestPreVoteRequest,
        timeout: float | None = None,
    ) -> RequestPreVoteResponse:
        """Send a pre-vote RPC, which asks whether the peer would grant its vote, and wait."""
        return self._call(server_id, address, request, RequestPreVoteResponse, timeout)

    def timeout_now(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: TimeoutNowRequest,
        timeout: float | None = None,
    ) -> TimeoutNowResponse:
        """Ask a server to start an election immediately, and wait for its acknowledgment."""
        return self._call(server_id, address, request, TimeoutNowResponse, timeout)

    def forward(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: ForwardRequest,
        timeout: float | None = None,
    ) -> ForwardResponse:
        """Forward client commands to the leader, and wait until it has appended them to its log."""
        return self._call(server_id, address, request, ForwardResponse, timeout)

    def read_index(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: ReadIndexRequest,
        timeout: float | None = None,
    ) -> ReadIndexResponse:
        """Ask the leader for the index that this server must apply before a linearizable read."""
        return self._call(server_id, address, request, ReadIndexResponse, timeout)

    def change_settings(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: SettingsRequest,
        timeout: float | None = None,
    ) -> SettingsResponse:
        """Ask a member to change its settings, and wait until they have taken effect."""
        return self._call(server_id, address, request, SettingsResponse, timeout)

    def run_errand(
        self,
        server_id: ServerID,
        address: ServerAddress,
        request: AdminRequest,
        timeout: float | None = None,
    ) -> AdminResponse:
        """Forward a client's admin request to the leader, or poll for the request's result."""
        return self._call(server_id, address, request, AdminResponse, timeout)
