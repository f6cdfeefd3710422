"""Export metrics to Prometheus. Requires `pip install 'raft-threads[prometheus]'`.

    sink = PrometheusSink("node1")
    Config(local_id="node1", metrics=sink, ...)
    prometheus_client.start_http_server(7200, registry=sink.registry)

Names and units are converted to Prometheus conventions. For example, `raft.leader.oldestLogAge`, in
milliseconds, becomes `raft_leader_oldest_log_age_seconds`. Counters end in `_total`, and samples
become histograms. Legacy names, which contain a peer's id, are not exported, because the same
values are available with the `peer_id` label.
"""

from collections.abc import Mapping, Set
from copy import copy

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from raft.errors import InvalidConfigError
from raft.metrics import BUCKETS, METRICS, NO_LABELS, Kind, Labels, Metric, Unit, snake_case
from raft.types import ServerID

type Family = Counter | Gauge | Histogram

NODE_LABEL = "node_id"
"""The label that distinguishes several nodes in one process."""


def prometheus_name(name: str) -> str:
    """Return the Prometheus name of a metric in `METRICS`, without the `_total` suffix."""
    snake = snake_case(name.replace(".", "_"))
    return f"{snake}_seconds" if METRICS[name].unit is Unit.MILLISECONDS else snake


class PrometheusSink:
    """A thread-safe `MetricsSink` that exposes metrics in a Prometheus registry.

    Pass your own `registry`, such as `prometheus_client.REGISTRY`, or let the sink create one. It
    is available as the attribute `registry`. Every series has a `node_id` label. For a second node
    in the same process, use `sink.for_node("node2")`, so that both share the registry. Metrics that
    are not listed in `METRICS` are ignored.

    Raises:
        InvalidConfigError: The registry already has metrics with the same names.
    """

    def __init__(self, node_id: ServerID, registry: CollectorRegistry | None = None) -> None:
        self.registry = CollectorRegistry() if registry is None else registry
        self._node_id = node_id
        self._families = _register(self.registry)

    def for_node(self, node_id: ServerID) -> PrometheusSink:
        """Return a sink for another node that shares this sink's registry."""
        other = copy(self)
        other._node_id = node_id
        return other

    def set_gauge(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        family = self._families.get(name)
        if isinstance(family, Gauge):
            self._series(family, labels).set(_to_base_unit(name, value))

    def incr_counter(self, name: str, value: float = 1.0, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        family = self._families.get(name)
        if isinstance(family, Counter):
            self._series(family, labels).inc(value)

    def add_sample(self, name: str, value: float, labels: Labels = NO_LABELS) -> None:
        """See `MetricsSink`."""
        family = self._families.get(name)
        if isinstance(family, Histogram):
            self._series(family, labels).observe(_to_base_unit(name, value))

    def _forget_removed(self, members: Set[ServerID]) -> None:
        """Remove this node's series of the servers that have left the cluster."""
        for name, family in self._families.items():
            if METRICS[name].labels == ("peer_id",):
                series = [sample.labels for each in family.collect() for sample in each.samples]
                peers = {each["peer_id"] for each in series if each[NODE_LABEL] == self._node_id}
                for peer in peers - members:
                    family.remove(self._node_id, peer)

    def _series[F: (Counter, Gauge, Histogram)](self, family: F, labels: Labels) -> F:
        return family.labels(self._node_id, *(value for _, value in labels))


def _register(registry: CollectorRegistry) -> Mapping[str, Family]:
    """Create and register a collector for every metric. On a name conflict, register none."""
    families = {name: _make_family(name, metric) for name, metric in METRICS.items()}
    registered: list[Family] = []
    try:
        for family in families.values():
            registry.register(family)
            registered.append(family)
    except ValueError as exc:
        for family in registered:
            registry.unregister(family)
        raise InvalidConfigError(
            f"{exc}: if another node's PrometheusSink uses this registry, call its"
            " `for_node(node_id)`; otherwise give this sink a registry of its own"
        ) from exc
    return families


def _make_family(name: str, metric: Metric) -> Family:
    labels = (NODE_LABEL, *map(snake_case, metric.labels))
    exported_name = prometheus_name(name)
    if metric.kind is Kind.COUNTER:
        return Counter(exported_name, metric.about, labels, registry=None)
    if metric.kind is Kind.GAUGE:
        return Gauge(exported_name, metric.about, labels, registry=None)
    buckets = [_to_base_unit(name, bound) for bound in BUCKETS[metric.unit]]
    return Histogram(exported_name, metric.about, labels, buckets=buckets, registry=None)


def _to_base_unit(name: str, value: float) -> float:
    """Convert a value to the unit that Prometheus expects: milliseconds become seconds."""
    return value / 1000.0 if METRICS[name].unit is Unit.MILLISECONDS else value
