"""Find unused loopback ports, for the examples, benchmarks and tests."""

import random
import socket
from collections import deque
from contextlib import suppress
from functools import cache

_PORTS = range(20_000, 32_000)
_recent_ports: deque[int] = deque(maxlen=100)  # the most recently allocated ports


@cache
def _own_ports() -> range:
    """Claim a range of ports that other processes avoid.

    The claim is a UDP socket on the range's first port, which stays open until the process ends.
    """
    ranges = [range(first, first + 500) for first in _PORTS[::500]]
    for ports in random.SystemRandom().sample(ranges, len(ranges)):
        with socket.socket(type=socket.SOCK_DGRAM) as claim, suppress(OSError):
            claim.bind(("127.0.0.1", ports.start))
            claim.detach()
            return ports
    return _PORTS  # so many processes must share the ports


def free_address() -> str:
    """Return an unused loopback address.

    The port is below the ephemeral range, so an outgoing connection cannot take it before the
    caller binds it. Recently returned ports are skipped, and each process prefers its own range.
    """
    for port in random.sample(_own_ports(), 200) + random.sample(_PORTS, 200):
        if port in _recent_ports:
            continue
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            _recent_ports.append(port)
            return f"127.0.0.1:{port}"
    raise SystemExit("no port from 20000 to 32000 is free on 127.0.0.1")
