"""Status notifications for systemd services with Type=notify; see sd_notify(3)."""

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from raft.logs import get_logger
from raft.util import system

_log = get_logger(__name__)

_EXTEND_INTERVAL = 10.0  # seconds between requests to extend systemd's startup timeout
_EXTEND_TIMEOUT_MESSAGE = f"EXTEND_TIMEOUT_USEC={int(3 * _EXTEND_INTERVAL * 1e6)}"


def notify(text: str) -> None:
    """Send a notification to systemd if NOTIFY_SOCKET is set.

    Send errors are ignored, because a container may inherit the variable without the socket.
    """
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    if address.startswith("@"):
        address = "\0" + address[1:]
    try:
        with system.local_socket(socket.SOCK_DGRAM) as target:
            target.setblocking(False)
            target.sendto(text.encode(), address)
    except OSError as error:
        _log.debug("failed to notify systemd address=%s cause=%s", address, error)


@contextmanager
def extend_startup_timeout() -> Iterator[None]:
    """Keep extending systemd's startup timeout for the duration of the block.

    Restoring a large snapshot can take longer than that timeout.
    """
    is_over = threading.Event()

    def ask() -> None:
        while True:
            notify(_EXTEND_TIMEOUT_MESSAGE)
            if is_over.wait(_EXTEND_INTERVAL):
                return

    if os.environ.get("NOTIFY_SOCKET"):
        threading.Thread(target=ask, name="raft-systemd", daemon=True).start()
    try:
        yield
    finally:
        is_over.set()
