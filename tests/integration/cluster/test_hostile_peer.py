"""Test that malformed responses from a peer's address fail only the RPCs sent to that address."""

import contextlib
import socket
import struct
import threading
import zlib

import pytest

from raft import Configuration, Raft, Server
from raft.codec import dumps
from raft.snapshots import InmemSnapshotStore
from raft.stores import InmemStore
from raft.testing.cluster import fast_config
from raft.testing.fsm import RecordingFSM
from raft.transport import TCPTransport
from tests.integration.cluster.helpers import WAIT_TIMEOUT

pytestmark = pytest.mark.real_time

HUGE = 1 << 20_000  # Python refuses to write so many digits


def greeting(fields):
    payload = dumps(fields)
    return struct.pack(">8sHI", b"RAFTPY\r\n", len(payload), zlib.crc32(payload)) + payload


def frame(code, payload):
    return struct.pack(">IBI", len(payload), code, zlib.crc32(payload, code)) + payload


ANSWERS = {
    "greeting": greeting([HUGE, HUGE, None, "n2", "n1", "", ""]),
    "error": greeting([1, 1, None, "n2", "n1", "", ""]) + frame(128, dumps([HUGE, "no"])),
}


@pytest.mark.parametrize("what", ANSWERS)
def test_an_answer_with_an_endless_number_costs_a_call_and_not_the_node(what):
    listener = socket.create_server(("127.0.0.1", 0))
    answered, again = threading.Event(), threading.Event()

    def answer() -> None:
        while True:
            try:
                sock, _ = listener.accept()
            except OSError:
                return
            with sock:
                sock.settimeout(WAIT_TIMEOUT)
                sock.recv(10_000)
                (again if answered.is_set() else answered).set()
                sock.sendall(ANSWERS[what])
                sock.recv(10_000)

    threading.Thread(target=answer, daemon=True).start()
    store = InmemStore()
    transport = TCPTransport("127.0.0.1:0", timeout=WAIT_TIMEOUT)
    config = fast_config("n1")
    with Raft(config, RecordingFSM(), store, store, InmemSnapshotStore(), transport) as node:
        node.bootstrap_cluster(Configuration([Server("n1", transport.local_addr())])).result(
            WAIT_TIMEOUT
        )
        node.wait_for_leader(WAIT_TIMEOUT)
        node.add_nonvoter("n2", f"127.0.0.1:{listener.getsockname()[1]}").result(WAIT_TIMEOUT)

        assert answered.wait(WAIT_TIMEOUT)
        assert again.wait(WAIT_TIMEOUT)  # so what was answered first has been looked at
        node.apply(b"1", WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        assert node.failure is None
    with contextlib.suppress(OSError):  # macOS refuses this for a listening socket
        listener.shutdown(socket.SHUT_RDWR)
    listener.close()
