"""The receivers of the RPCs that Raft does not have. They run on the main thread, in any role."""

from functools import partial

from raft.consensus.leader import Leader
from raft.consensus.role import Role
from raft.engine.services import Services
from raft.errors import NotAppliedError, NotLeaderError
from raft.messages import (
    RPC,
    AnswersRequest,
    ForwardRequest,
    ForwardResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    ReadinessRequest,
    ReadinessResponse,
    RelayRequest,
    Request,
    Response,
    SettingsRequest,
    SettingsResponse,
    StopRequest,
    StopResponse,
)
from raft.status.release_state import ReleaseState
from raft.types import NO_INDEX, ServerID


def receive_request(core: Services, role: Role, rpc: RPC, request: Request) -> None:
    """Pass an RPC, whose sender has been checked, to the receiver for its request type."""
    if isinstance(request, ForwardRequest):
        rpc = core.receipts.attach(rpc, request)
        if isinstance(request, RelayRequest):
            _receive_relay(core, role, rpc, request)
        else:
            _receive_forward(core, role, rpc, request)
    elif isinstance(request, AnswersRequest):
        _check_member(core, request.header.id)
        core.peer_answers.serve(rpc, request)
    elif isinstance(request, StopRequest):
        rpc.respond(_answer_stop(core, role, request))
    elif isinstance(request, ReadinessRequest):
        rpc.respond(_answer_readiness(core, role, request))
    elif isinstance(request, SettingsRequest):
        _receive_settings(core, rpc, request)
    else:
        _receive_admin_request(core, rpc, request.header.id)


def _check_member(core: Services, sender: ServerID) -> None:
    if core.membership.latest.server(sender) is None:
        raise NotLeaderError(f"{sender} is not a member")


def _receive_forward(core: Services, role: Role, rpc: RPC, request: ForwardRequest) -> None:
    if isinstance(role, Leader):
        role.hooks.commands.on_forward(rpc, request)
    else:
        reason = f"{core.local_id} does not lead"
        rpc.respond(ForwardResponse(core.header, core.state.term, NO_INDEX, reason))


def _receive_relay(core: Services, role: Role, rpc: RPC, request: RelayRequest) -> None:
    """Run the commands and queries of a member that stands by, and send it the answers."""
    _check_member(core, request.header.id)
    forwarded, queries = core.relay_server.begin(rpc, request)

    def run_queries(response: Response | None, _: Exception | None) -> None:
        assert isinstance(response, ReadIndexResponse)
        for question, future in queries:
            if response.index:
                core.fsm.queries.submit(question, future)
            else:
                future.fail(NotLeaderError(response.reason))

    if queries:
        read = ReadIndexRequest(core.leader_client.header)
        role.on_read_index(RPC(read, run_queries), read)
    if request.commands:
        _receive_forward(core, role, forwarded, request)
    else:
        forwarded.respond(ForwardResponse(core.header, core.state.term))


def _answer_stop(core: Services, role: Role, request: StopRequest) -> StopResponse:
    sender, is_granted = request.header.id, False
    if isinstance(role, Leader) and core.membership.latest.server(sender) is not None:
        is_delayed = role.hooks.results.delays_stop(sender)
        is_granted = role.hooks.deployments.may_stop(sender, request.release) and not is_delayed
    return StopResponse(core.header, core.state.term, is_granted=is_granted)


def _answer_readiness(core: Services, role: Role, request: ReadinessRequest) -> ReadinessResponse:
    sender, report = request.header.id, request.release
    respond = partial(ReadinessResponse, core.header, core.state.term)
    if not isinstance(role, Leader):
        return respond(reason=f"{core.local_id} does not lead")
    if core.membership.latest.server(sender) is None:
        return respond(reason=f"{sender} is not a member")
    if report.state == ReleaseState.GUEST and role.hooks.effect_log is not None:
        role.hooks.effect_log.welcomes(sender, request.program)
    objection = role.hooks.deployments.reason_not_ready(sender, report)
    if objection is None:
        return respond(is_undecided=True)
    index = NO_INDEX if objection else max(role.start_index, core.state.commit_index)
    return respond(index, objection)


def _receive_settings(core: Services, rpc: RPC, request: SettingsRequest) -> None:
    """Apply a cluster-wide settings change. Only the current leader may send one."""
    if (sender := request.header.id) != core.state.leader[1]:
        raise NotLeaderError(f"{core.local_id} does not recognize {sender} as the leader")
    core.settings.change(dict(request.settings), may_wait=False)
    rpc.respond(SettingsResponse(core.header))


def _receive_admin_request(core: Services, rpc: RPC, sender: ServerID) -> None:
    """Pass a peer's admin request to its handler, along with whether the sender is a voter.

    A voter can be trusted with such requests, because it could lead and carry them out itself.
    """
    if core.admin_request_handler is None:
        raise NotAppliedError(f"{core.local_id} does not accept client requests")
    core.admin_request_handler(rpc, core.membership.latest.has_vote(sender))
