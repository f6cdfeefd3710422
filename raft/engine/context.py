"""What nearly every part of a node needs, handed on as one thing."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from raft.config import Config
from raft.logs import Logger
from raft.metrics import Metrics
from raft.observer import ObservationData
from raft.runtime import Runtime


def _to_nobody(_: ObservationData) -> None:
    pass


@dataclass(slots=True)
class World:
    """Time, threads and chance; the settings; and where a part says what happens.

    Set once, before anything runs. Any thread.
    """

    runtime: Runtime
    config: Config
    logger: Logger
    metrics: Metrics | None = field(default=None, kw_only=True)
    # To the observers; never blocks.
    emit: Callable[[ObservationData], None] = field(default=_to_nobody, kw_only=True)
