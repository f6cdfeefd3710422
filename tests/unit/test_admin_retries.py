"""Test how long a follower keeps asking the leader for the result of an admin request."""

from raft.errors import ConnectionLostError
from raft.ipc.admin import _retry_rpc


def test_an_attempt_that_fails_after_a_stall_of_this_process_is_repeated(runtime, monkeypatch):
    monkeypatch.setattr("raft.ipc.admin.THREADS", runtime)
    stalls = [12.0]

    def ask():
        if stalls:
            runtime.advance(stalls.pop())
            raise ConnectionLostError("closed during the handshake")
        return "restored"

    assert _retry_rpc(ask, 10.0, int) == "restored"
