"""Metrics for statsd, and for what speaks its protocol: Telegraf, Datadog's agent, statsite.

    Config(local_id="node1", metrics=StatsdSink("node1", "127.0.0.1", 8125), ...)

It needs the standard library alone.
"""

from __future__ import annotations

import re
import socket

from raft.metrics import METRICS, NO_LABELS, Labels
from raft.types import ServerID

_SPECIAL = re.compile(r"[^\w-]")  # in a name or a tag these would mean something


class StatsdSink:
    """A `MetricsSink` that sends each value in a UDP packet, and never waits; any thread.

    Names begin with the node's id and end with what labels say: `node1.raft.replication.lag.node2`.
    With `tags` both are tags in Datadog's form: `raft.replication.lag` with
    `node_id:node1,peer_id:node2`. Telegraf reads them with `datadog_extensions = true`. Names that
    `METRICS` does not list are ignored.

    The host's name is looked up once, here.

    Raises:
        OSError: the name is not known.
    """

    def __init__(
        self, node_id: ServerID, host: str = "127.0.0.1", port: int = 8125, *, tags: bool = False
    ) -> None:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
        # Most statsd listen on IPv4 alone, and `localhost` is both.
        found.sort(key=lambda each: each[0] is not socket.AF_INET)
        family, kind, protocol, _, address = found[0]
        self._address = address
        self._node_id = node_id
        self._tags = tags
        self._socket = socket.socket(family, kind, protocol)
        self._socket.setblocking(False)

    def set_gauge(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`. What is below 0 becomes 0: a sign would mean a change."""
        self._send(name, max(value, 0.0), "g", labels)

    def incr_counter(self, name: str, value: float = 1.0, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        self._send(name, value, "c", labels)

    def add_sample(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        self._send(name, value, "ms", labels)

    def close(self) -> None:
        """Send nothing more."""
        self._socket.close()

    def _send(self, name: str, value: float, kind: str, labels: Labels) -> None:
        if name not in METRICS:
            return  # a legacy name: the same value comes with a label, too
        of_node = (("node_id", self._node_id), *labels)
        safe = [(label, _SPECIAL.sub("_", text)) for label, text in of_node]
        if self._tags:
            line = f"{name}:{value:f}|{kind}|#{','.join(map(':'.join, safe))}"
        else:
            node, *rest = (text for _, text in safe)
            line = f"{'.'.join([node, name, *rest])}:{value:f}|{kind}"
        try:
            self._socket.sendto(line.encode(), self._address)
        except OSError:
            pass  # packets may be lost anyway
