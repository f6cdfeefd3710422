"""The node context: the runtime, configuration and reporting hooks that most components need."""

from collections.abc import Callable
from dataclasses import dataclass, field

from raft.config import Config
from raft.logs import Logger
from raft.metrics import Metrics
from raft.observer import ObservationData
from raft.runtime import Runtime


@dataclass(slots=True)
class NodeContext:
    """The runtime, configuration, logger, metrics and observer hook of one node.

    The fields are set once, before any thread starts, and may be read from any thread.
    """

    runtime: Runtime
    config: Config
    logger: Logger
    metrics: Metrics | None = field(default=None, kw_only=True)
    # Sends an event to the registered observers. Never blocks.
    emit: Callable[[ObservationData], None] = field(default=lambda _: None, kw_only=True)
