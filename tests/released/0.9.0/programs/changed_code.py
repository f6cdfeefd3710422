"""docs/releases.md: with `Config.release`, changed code changes no acknowledged write."""
import socket
import tempfile

import raft


class Till:
    def __init__(self, price):
        self.price, self.total = price, 0

    def apply(self, log):
        self.total += self.price
        return self.total

    def snapshot(self):
        return b"%d" % self.total

    def restore(self, reader):
        self.total = int(reader.read())


with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    members = {"n1": f"127.0.0.1:{probe.getsockname()[1]}"}
folder = tempfile.mkdtemp()
for release, price, total in ("v1", 1, 1), ("v2", 10, 11), ("v1", 1, 12):
    config = raft.Config("n1", release=release)
    with raft.open_node(folder, Till(price), "n1", members, config=config) as node:
        assert node.call(b"sell", 60) == total
        assert (node.stats()["release"], node.stats()["release_state"]) == (release, "active")
