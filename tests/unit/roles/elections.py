"""Scripts the voters and rivals of a candidate."""

from raft.consensus.state import HardState
from raft.errors import (
    PeerUnreachableError,
)
from raft.messages import (
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
)
from raft.testing.script import (
    Asked,
    ScriptedNode,
    entries,
    header,
    servers,
)

TERM = 4  # of the node, before it campaigns
FIVE = servers("n1", "n2", "n3", "n4", "n5")


def node_with(pre_vote=False, **more):
    more.setdefault("hard_state", HardState(TERM))
    return ScriptedNode(
        log=entries(2, terms=(1, 2)), config={"pre_vote_disabled": not pre_vote}, **more
    )


def answers(node, kind=RequestVoteRequest, **results):
    """A step that answers open requests: peer=granted, or an error or a response itself."""

    def step():
        node.runtime.run()
        for call in node.transport.open_calls(kind):
            if call.server_id not in results:
                continue
            result = results[call.server_id]
            if isinstance(result, bool):
                answer = (
                    RequestVoteResponse if kind is RequestVoteRequest else RequestPreVoteResponse
                )
                result = answer(header(call.server_id), call.request.term, result)
            call.answer(result)
        node.runtime.run()

    return step


def pre(node, **results):
    return answers(node, RequestPreVoteRequest, **results)


def requests(node, kind):
    return [(c.server_id, c.request) for c in node.transport.calls if isinstance(c.request, kind)]


REFUSED = PeerUnreachableError("refused")


def rival(name, last_index):
    return Asked(RequestPreVoteRequest(header(name), TERM + 1, last_index, 2))
