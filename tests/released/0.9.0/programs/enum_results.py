"""docs/functions.md: the annotated result of a step keeps its enum."""
import enum
import socket
import tempfile

from raft import open_node
from raft.shared import Shared, SharedMachine, step


class Status(str, enum.Enum):
    PAID = "paid"


def charge() -> Status:
    return Status.PAID


def checkout():
    status = step(charge)
    return f"{status} {Status(status).value}"


with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    members = {"n1": f"127.0.0.1:{probe.getsockname()[1]}"}
with open_node(tempfile.mkdtemp(), SharedMachine(), "n1", members) as node:
    shared = Shared(node, timeout=60)
    function = shared.durable(checkout)
    with shared.work():
        text = function.start().result(60)
assert text == "Status.PAID paid", text
