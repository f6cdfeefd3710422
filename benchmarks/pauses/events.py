"""The failures that the benchmark causes."""

from signal import Signals
from typing import NamedTuple


class Event(NamedTuple):
    """A signal to the leader, or to the client's own server, which then restarts at once."""

    title: str
    signal: Signals
    servers: int = 3
    is_restart: bool = False
    has_standby: bool = False  # one follower of this library runs another release
    has_all_addresses: bool = False  # the client may move to another server


EVENTS = {
    "kill": Event("leader killed, three servers", Signals.SIGKILL),
    "kill5": Event("leader killed, five servers", Signals.SIGKILL, servers=5),
    "standby": Event("leader killed, one of three standing by", Signals.SIGKILL, has_standby=True),
    "freeze": Event("leader frozen", Signals.SIGSTOP),
    "term": Event("leader gets SIGTERM", Signals.SIGTERM),
    "restart": Event("the client's own node restarts", Signals.SIGTERM, is_restart=True),
    "move": Event(
        "the client's own node restarts, and the client has all addresses",
        Signals.SIGTERM,
        is_restart=True,
        has_all_addresses=True,
    ),
}
