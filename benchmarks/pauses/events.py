"""The failures that the benchmark causes."""

from __future__ import annotations

from signal import Signals
from typing import NamedTuple


class Event(NamedTuple):
    """A signal to the leader, or to the client's own server, which then restarts at once."""

    title: str
    signal: Signals
    servers: int = 3
    is_restart: bool = False


EVENTS = {
    "kill": Event("leader killed, three servers", Signals.SIGKILL),
    "kill5": Event("leader killed, five servers", Signals.SIGKILL, servers=5),
    "freeze": Event("leader frozen", Signals.SIGSTOP),
    "term": Event("leader gets SIGTERM", Signals.SIGTERM),
    "restart": Event("the client's own node restarts", Signals.SIGTERM, is_restart=True),
}
