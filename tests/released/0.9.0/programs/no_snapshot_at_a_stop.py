"""A machine that keeps its own state is asked for a snapshot only when the node stores one."""
import socket
import tempfile

from raft import Config, open_node


class External:
    snapshots = 0

    def apply(self, log):
        return log.index

    def snapshot(self):
        self.snapshots += 1
        return b"a dump of the whole database"

    def restore(self, reader):
        reader.read()


with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    members = {"n1": f"127.0.0.1:{probe.getsockname()[1]}"}
config, machine = Config("n1", no_snapshot_restore_on_start=True), External()
with open_node(tempfile.mkdtemp(), machine, "n1", members, config=config) as node:
    node.call(b"x", 60)
assert machine.snapshots == 0
