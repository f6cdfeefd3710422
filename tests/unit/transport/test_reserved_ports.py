"""Test the port that a node opens before its application is imported."""

from examples.ports import free_address
from raft.runtime import THREADS
from raft.transport import listening


def test_a_reserved_socket_that_a_fork_has_closed_is_replaced():
    address = free_address()
    listening.reserve(address)
    listening._reserved[address].close()

    with listening.listen_with_retry(address, 0.0, THREADS) as sock:
        assert sock.getsockname()[1] == int(address.rpartition(":")[2])
