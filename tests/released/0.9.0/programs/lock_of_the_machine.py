"""A store opens and closes its node under the lock that also guards its data."""
import faulthandler
import socket
import tempfile
import threading
import time

from raft import open_node


class Store:
    def __init__(self):
        self.lock, self.total, self._node = threading.RLock(), 0, None

    def node(self):
        with self.lock:
            if self._node is None:
                self._node = open_node(folder, self, "n1", members)
            return self._node

    def close(self):
        with self.lock:
            self._node.shutdown().result()

    def apply(self, log):
        with self.lock:
            self.total += 1
            return self.total

    def snapshot(self):
        with self.lock:
            return b"%d" % self.total

    def restore(self, reader):
        with self.lock:
            self.total = int(reader.read())


faulthandler.dump_traceback_later(60, exit=True)
folder = tempfile.mkdtemp()
with socket.socket() as probe:
    probe.bind(("127.0.0.1", 0))
    members = {"n1": f"127.0.0.1:{probe.getsockname()[1]}"}
for total in 1, 2:
    store = Store()
    assert store.node().call(b"x", 60) == total
    store.node().snapshot().result(60)
    began = time.monotonic()
    store.close()
    assert time.monotonic() - began < 9, "the stop has waited for shutdown_timeout"
