"""A fake name server for the names that end in `.test`, so that no query leaves the process."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

_MAX_DELAY = 20.0  # seconds for which a lookup can hang


class NameServer:
    """Answers from `records`, which maps a name to its IP addresses. Any other name fails."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.records: dict[str, list[str]] = {}
        self.error = socket.EAI_AGAIN
        self._is_answering = threading.Event()
        self._is_answering.set()
        self._real = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._look_up)

    @contextmanager
    def hanging(self) -> Iterator[None]:
        """Block all lookups for the duration of the block."""
        self._is_answering.clear()
        try:
            yield
        finally:
            self._is_answering.set()

    def _look_up(self, host: Any, port: Any, *arguments: Any, **named: Any) -> list[Any]:
        if not str(host).endswith(".test") or named.get("flags", 0) & socket.AI_NUMERICHOST:
            return self._real(host, port, *arguments, **named)
        self._is_answering.wait(_MAX_DELAY)
        if not (addresses := self.records.get(host)):
            raise socket.gaierror(self.error, "the lookup has failed")
        return [each for ip in addresses for each in self._real(ip, port, *arguments, **named)]


def has_ipv6() -> bool:
    """Return True if this machine has an IPv6 loopback address."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


needs_ipv6 = pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6 loopback address")
