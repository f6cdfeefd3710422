"""A metrics sink for statsd and compatible agents such as Telegraf, Datadog and statsite.

    Config(local_id="node1", metrics=StatsdSink("node1", "127.0.0.1", 8125), ...)

This module needs only the standard library.
"""

import re
import socket

from raft.metrics import METRICS, NO_LABELS, Labels
from raft.types import ServerID

# Characters that statsd could treat as syntax in a metric name or tag.
_UNSAFE_CHARS = re.compile(r"[^\w-]")


class StatsdSink:
    """A thread-safe, non-blocking `MetricsSink` that sends each value in its own UDP packet.

    By default, the node id is prepended to the metric name and label values are appended:
    `node1.raft.replication.lag.node2`. With `tags=True`, both are sent as Datadog-style tags:
    `raft.replication.lag` with `node_id:node1,peer_id:node2`. Telegraf needs `datadog_extensions =
    true` to read tags. Metrics that are not listed in `METRICS` are ignored.

    `host` is resolved once, in the constructor.

    Raises:
        OSError: `host` cannot be resolved.
    """

    def __init__(
        self, node_id: ServerID, host: str = "127.0.0.1", port: int = 8125, *, tags: bool = False
    ) -> None:
        addresses = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        # Prefer IPv4: `localhost` resolves to both IPv4 and IPv6, but most statsd servers listen
        # only on IPv4.
        addresses.sort(key=lambda each: each[0] is not socket.AF_INET)
        family, kind, protocol, _, address = addresses[0]
        self._address = address
        self._node_id = node_id
        self._tags = tags
        self._socket = socket.socket(family, kind, protocol)
        self._socket.setblocking(False)

    def set_gauge(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """Send a gauge. A negative value is sent as 0, because statsd would read it as a delta."""
        self._send(name, max(value, 0.0), "g", labels)

    def incr_counter(self, name: str, value: float = 1.0, labels: Labels = NO_LABELS) -> None:
        """Send a counter increment to statsd."""
        self._send(name, value, "c", labels)

    def add_sample(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """Send a sample to statsd as a timer value."""
        self._send(name, value, "ms", labels)

    def close(self) -> None:
        """Close the UDP socket. Values reported after this call are dropped."""
        self._socket.close()

    def _send(self, name: str, value: float, kind: str, labels: Labels) -> None:
        if name not in METRICS:
            return  # skip legacy metric names: the same value is also reported under a labeled name
        all_labels = (("node_id", self._node_id), *labels)
        safe = [(label, _UNSAFE_CHARS.sub("_", text)) for label, text in all_labels]
        if self._tags:
            line = f"{name}:{value:f}|{kind}|#{','.join(map(':'.join, safe))}"
        else:
            node, *rest = (text for _, text in safe)
            line = f"{'.'.join([node, name, *rest])}:{value:f}|{kind}"
        try:
            self._socket.sendto(line.encode(), self._address)
        except OSError:
            pass  # statsd delivery is best effort, so a failed send is treated as a lost packet
