"""Test the end of the endpoint's I/O thread."""

from raft.ipc.io_loop import IOLoop
from raft.testing.cluster import wait_for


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
