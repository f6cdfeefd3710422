"""Test the end of the endpoint's I/O thread."""

import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

from raft.endpoint import Endpoint
from raft.ipc.io_loop import IOLoop
from raft.testing.cluster import Cluster, wait_for


def test_the_thread_ends_even_if_close_has_no_time_to_wait_for_it():
    for _ in range(20):  # the thread used to miss its wake-up if the sockets were closed first
        loop = IOLoop("raft-endpoint-clients", lambda: None)
        loop._thread.start()
        wait_for(lambda loop=loop: loop._needs_wakeup)

        loop.close(0.0)

        wait_for(lambda loop=loop: not loop._thread.thread().is_alive(), 3)
        assert loop._wakeup_reader.fileno() == -1


def test_a_spurious_wakeup_does_not_block_the_thread(monkeypatch):
    rounds = []
    loop = IOLoop("raft-endpoint-clients", lambda: rounds.append(1))
    select, key = loop._selector.select, loop._selector.get_key(loop._wakeup_reader)
    monkeypatch.setattr(loop._selector, "select", lambda t: select(t) if rounds else [(key, 1)])
    loop._thread.start()

    wait_for(lambda: rounds, 5)
    loop.close(5.0)
    assert not loop._thread.thread().is_alive()


def test_only_the_io_thread_closes_the_socket_of_a_client_that_has_died():
    """A plain select(), as on Windows, fails if another thread closes one of its sockets."""
    ours, theirs = socket.socketpair()
    client, closers = Mock(pidfd=lambda: -1, data_to_send=lambda: b"result"), []
    client.stream = Mock(sock=ours, _try_receive=lambda _: None)
    client.stream._try_send.side_effect = BrokenPipeError
    client.connection_lost = lambda _: closers.append(threading.current_thread().name)
    loop = IOLoop("raft-endpoint-clients", lambda: None)
    with ours, theirs, ThreadPoolExecutor() as pool:
        loop.add(client)
        wait_for(lambda: len(loop._selector.get_map()) == 2 and not loop._io_lock.locked())

        pool.submit(loop.send_to, client, is_alone=True).result()

        wait_for(lambda: closers)
        loop.close(5.0)
    assert closers == ["raft-endpoint-clients"]


def test_a_node_whose_endpoint_has_died_is_not_ready(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Cluster(1) as cluster:
        node = cluster.leader().node
        wait_for(node.is_ready)
        with Endpoint(node, "s") as endpoint:
            endpoint.io_loop._selector.select = Mock(side_effect=OSError("bad descriptor"))
            endpoint.io_loop._thread.start()

            wait_for(lambda: not node.is_ready())
            assert "bad descriptor" in " ".join(node.explain())
        assert node.is_ready()  # so a program may replace the endpoint
