"""Tests the non-member check with requests from servers that can connect but are not voters.

A removed server, a non-voter or an outsider with a valid certificate may know the cluster id and
the whole log. These faults send arbitrary Raft requests from such servers, and check that the
recipient rejects them without changing its term.
"""

import io
from functools import partial

from raft.codec import encode_message
from raft.consensus.sender_check import LEADERLESS_TRUST_TIMEOUTS
from raft.messages import (
    AppendEntriesRequest,
    InstallSnapshotRequest,
    Request,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RPCHeader,
    TimeoutNowRequest,
)
from raft.node import Raft
from raft.testing.simulation.cluster import SimCluster, SimServer
from raft.testing.simulation.network import EncodedResponse, Frame
from raft.types import EMPTY_CONFIGURATION, Configuration, Log, LogType, ServerID
from tests.faults.simulation.campaign.faults import FaultGroup

_OUTSIDER_ID: ServerID = "intruder"
_INTRUSION_SECONDS = 2.0  # duration of one intrusion, in seconds
_MAX_REQUEST_INTERVAL = 0.05  # maximum seconds between two requests
_FIRST_TERM = 1_000_000  # far above any term that a run reaches, but still accepted as valid
_TERM_INCREMENT = 1_000


class RogueServerFaults(FaultGroup):
    """A fault that sends random Raft requests from non-voters to random servers."""

    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(cluster)
        self._term = _FIRST_TERM  # incremented so that each forged term is unique
        self.weighted_faults = [(2, self.intrude)]

    def intrude(self) -> None:
        """Start a background task that sends requests which every server must reject."""
        self.tasks.append(self._driver_process.spawn("intruder", self._run))

    def _run(self) -> None:
        until = self._scheduler.now + _INTRUSION_SECONDS
        while self._scheduler.now < until:
            servers = list(self._cluster.servers.values())
            self._attack(servers[self._scheduler.pick(len(servers))])
            self._scheduler.sleep(_MAX_REQUEST_INTERVAL * self._scheduler.rng.random())

    def _attack(self, target: SimServer) -> None:
        node, process, host = (
            target.node,
            target.process,
            self._cluster.network.host(target.address),
        )
        if node is None or process is None or host is None or not target.is_up():
            return
        timeout = LEADERLESS_TRUST_TIMEOUTS * node._core.config.heartbeat_timeout
        left = timeout - node._core.state.leaderless_seconds()
        check_expires_at = self._scheduler.now + left / process.rate
        if check_expires_at < self._scheduler.now + _MAX_REQUEST_INTERVAL:
            # A server that has had no leader for this long accepts non-members, because all its
            # voters may have been replaced (see docs/security.md).
            return
        if node._core.membership.latest == EMPTY_CONFIGURATION:
            return  # an empty server must accept whichever leader adds it
        senders = [
            i for i in (_OUTSIDER_ID, *self._cluster.servers) if self._must_be_rejected(node, i)
        ]
        sender = senders[self._scheduler.pick(len(senders))]
        self._term += _TERM_INCREMENT
        request = self._random_request(node, RPCHeader(sender, f"{sender}:1"), self._term)
        frame = Frame(*encode_message(request), node._core.cluster_id, target.id)
        respond = partial(self._check_rejected, node, request, self._term, check_expires_at)
        reader = io.BytesIO(b"intruder")
        self._scheduler.add_task(
            f"{target.id}-conn-{sender}", process, lambda: host.receive(frame, respond, reader)
        )

    def _must_be_rejected(self, node: Raft, sender: ServerID) -> bool:
        """Return True if `sender` is not a voter in any configuration that `node` has or may get.

        Return False for the node's current leader, which may have removed itself during its term.
        """
        members = node._core.membership
        if node._core.state.leader[1] == sender:
            return False
        others = [
            s.node._core.membership for s in self._cluster.live_servers() if s.node is not None
        ]
        return not members.may_lead(sender) and not any(
            other.latest_index > members.latest_index and other.may_lead(sender) for other in others
        )

    def _random_request(self, node: Raft, header: RPCHeader, term: int) -> Request:
        last = node._core.raft_log.last()
        # Only the outsider sends commands. Any other sender could become a member and get them
        # applied.
        logs: tuple[Log, ...] = ()
        if header.id == _OUTSIDER_ID:
            logs = (Log(last.index + 1, term, LogType.COMMAND, b"intruder").sealed(),)
        commit = last.index + len(logs)
        requests: list[Request] = [
            AppendEntriesRequest(header, term),
            AppendEntriesRequest(header, term, last.index, last.term, logs, commit),
            AppendEntriesRequest(header, node.current_term(), last.index, last.term, (), commit),
            RequestVoteRequest(header, term, commit, term, leadership_transfer=True),
            RequestVoteRequest(header, term, commit, term),
            RequestPreVoteRequest(header, term, commit, term),
            InstallSnapshotRequest(header, term, commit + 1, term, Configuration(), 0, 8),
            TimeoutNowRequest(header),
        ]
        return requests[self._scheduler.pick(len(requests))]

    def _check_rejected(
        self,
        node: Raft,
        request: Request,
        term: int,
        check_expires_at: float,
        encoded: EncodedResponse,
    ) -> None:
        """Check that the node rejected the request and did not adopt its term."""
        if self._scheduler.now > check_expires_at or not self._must_be_rejected(
            node, request.header.id
        ):
            return  # the non-member check has expired by now, or the sender has become a member
        text = f"intruder: {node._core.local_id} accepted {request} from a non-voter"
        if node._core.state.term == term:
            self._cluster.invariants.fail(text)
        elif encoded.frame is not None:
            response = encoded.outcome()
            is_refusal = not getattr(response, "success", False)
            is_refusal &= not getattr(response, "granted", False)
            if not is_refusal or isinstance(request, TimeoutNowRequest):
                self._cluster.invariants.fail(text)
