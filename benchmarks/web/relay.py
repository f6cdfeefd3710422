"""A process that delays the TCP traffic between this library's nodes.

With `--net-delay` or `--distant-follower`, nodes dial each other at ports of the relay. Unlike
netem, this needs neither root nor a kernel module.
"""

import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue

from benchmarks.web.settings import Settings

_READ_BYTES = 1 << 16


def _start(target: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=arguments)
    thread.start()
    return thread


def _split(address: str) -> tuple[str, int]:
    host, port = address.split(":")
    return host, int(port)


def _copy(source: socket.socket, target: socket.socket, delay: float) -> None:
    """Copy one direction until it ends. Reading goes on while earlier data waits, as on a wire."""
    in_flight: SimpleQueue[tuple[float, bytes]] = SimpleQueue()

    def receive() -> None:
        with suppress(OSError):
            while data := source.recv(_READ_BYTES):
                in_flight.put((time.monotonic() + delay, data))
        in_flight.put((time.monotonic() + delay, b""))

    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    _start(receive)
    with suppress(OSError):
        while True:
            due, data = in_flight.get()
            time.sleep(max(0.0, due - time.monotonic()))
            if not data:
                break
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)  # also ends the other direction


def _relay(incoming: socket.socket, address: str, delay: float) -> None:
    # A node that is still starting refuses the connection, and its peer tries again.
    with incoming, suppress(OSError), socket.create_connection(_split(address)) as outgoing:
        responses = _start(_copy, outgoing, incoming, delay)
        _copy(incoming, outgoing, delay)
        responses.join()


def _accept(listener: socket.socket, address: str, delay: float) -> None:
    while True:
        _start(_relay, listener.accept()[0], address, delay)


def main() -> None:
    """Relay until killed, with half of the round trip's delay in each direction."""
    settings = Settings.from_environment()
    for relay, address in zip(settings.relays, settings.addresses, strict=True):
        _start(_accept, socket.create_server(_split(relay)), address, settings.net_delay / 2)
    # Once the main thread has returned, Python refuses to start threads.
    threading.Event().wait()


if __name__ == "__main__":
    main()
