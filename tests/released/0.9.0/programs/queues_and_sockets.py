"""docs/porting.md and stores.md: `notify_ch` and `leader_ch` as queues, and `SocketStream`."""
import queue
import socket

import raft
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.transport import NetworkTransport, SocketStream


class Echo:
    def apply(self, log): return log.data
    def snapshot(self): return b""
    def restore(self, reader): pass


class Layer:
    def __init__(self):
        self.listener, self.streams = socket.create_server(("127.0.0.1", 0)), []
        self.address = "%s:%d" % self.listener.getsockname()

    def local_addr(self):
        return self.address

    def wrap(self, sock, address):
        self.streams.append(stream := SocketStream(sock, address))
        return stream

    def accept(self, timeout):
        self.listener.settimeout(timeout)
        try:
            sock, peer = self.listener.accept()
        except TimeoutError:
            return None
        return self.wrap(sock, "%s:%d" % peer)

    def dial(self, address, timeout):
        return self.wrap(socket.create_connection(tuple(address.split(":")), timeout), address)

    def close(self):
        for each in (self.listener, *self.streams):
            each.close()

    def abandon(self):
        self.listener.close()


def start(name, layer, **settings):
    store, config = InmemStore(), raft.Config(name, **settings)
    return raft.Raft(config, Echo(), store, store, InmemSnapshotStore(), NetworkTransport(layer))


one, two, changes = Layer(), Layer(), queue.Queue()
with start("n1", one, notify_ch=changes) as n1, start("n2", two) as n2:
    n1.bootstrap_cluster(raft.Configuration([raft.Server("n1", one.address)])).result(60)
    assert changes.get(timeout=60) is True
    assert n1.leader_ch().get() is True
    assert n1.leader_ch().empty() and n1.leader_ch().qsize() == 0
    n1.add_nonvoter("n2", two.address).result(60)
    assert n2.call(b"hello", 60) == b"hello"
