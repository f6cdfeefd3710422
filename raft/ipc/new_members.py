"""The leader's check of a server that an operator wants to add.

As in Go, `Raft.add_voter` and `Raft.add_nonvoter` accept a server that is down. From an operator,
that is usually a typing mistake, so the command line and the web page ask the server first.
"""

import threading

from raft.consensus.held_changes import CATCH_UP_SILENCE_TIMEOUTS
from raft.consensus.probe import probe
from raft.errors import (
    ClusterMismatchError,
    InvalidConfigurationError,
    NotAppliedError,
    RaftError,
    WrongServerError,
)
from raft.interfaces import WithPreVote
from raft.node import Raft
from raft.runtime import Deadline
from raft.types import RaftState, Server, ServerID, check_address, check_name
from raft.util.network_errors import add_advice

_RETRY_DELAY = 0.1  # seconds


def probe_new_server(node: Raft, server_id: ServerID, address: str, timeout: float | None) -> None:
    """Raise `NotAppliedError` unless that server answers the leader at `address`. Blocks.

    The server may be starting, so it gets `timeout` seconds, or by default as long as in a
    catch-up.
    """
    core = node._core
    if node.state() is not RaftState.LEADER:
        raise core.not_leader_error()
    try:
        check_name("the server's id", server_id)
        check_name("the address", address)
        check_address(address)
    except ValueError as error:
        raise InvalidConfigurationError(str(error)) from None
    node._check_addresses(server_id, address)
    # The change itself refuses a member's address for another id, and says how to free it.
    is_known = any(each.address == address for each in node.get_configuration().result().servers)
    if is_known or not isinstance(core.transport, WithPreVote):
        return
    longest = CATCH_UP_SILENCE_TIMEOUTS * core.config.election_timeout
    server, deadline = Server(server_id, address), Deadline(core.runtime, timeout or longest)
    while True:
        is_last = deadline.is_over()
        try:
            probe(core.transport, core.header, server, core.config.heartbeat_timeout)
        except (WrongServerError, ClusterMismatchError) as error:
            raise NotAppliedError(f"{server_id!r} was not added: {error}") from None
        except (RaftError, OSError) as error:
            if is_last:
                reason = f"{server_id!r} was not added, because it does not answer at {address}"
                raise NotAppliedError(f"{reason}: {add_advice(str(error))}") from None
            threading.Event().wait(_RETRY_DELAY)
        else:
            return
