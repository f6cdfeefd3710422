"""docs/state-machines.md: a client catches an exception by its class, and gets objects as text."""
import enum
import socket
import tempfile

from raft import RaftClient, open_node
from raft.endpoint import Endpoint


class Reason(enum.Enum):
    CLOSED = 1


class Poll:
    def __str__(self): return "tea"


class Refused(Exception):
    def __init__(self):
        self.reason, self.poll = Reason.CLOSED, Poll()


class Polls:
    def apply(self, log): raise Refused()
    def snapshot(self): return b""
    def restore(self, reader): pass


with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    members = {"n1": f"127.0.0.1:{probe.getsockname()[1]}"}
folder = tempfile.mkdtemp()
with open_node(folder, Polls(), "n1", members) as node, Endpoint(node, f"{folder}/s"):
    node.wait_for_leader(60)
    with RaftClient(f"{folder}/s") as client:
        try:
            client.apply(b"vote").result(60)
        except Refused as error:
            assert (error.reason, error.poll) == (Reason.CLOSED, "tea")
        else:
            raise AssertionError("the vote was accepted")
