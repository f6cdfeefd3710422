"""Asks a node's health check port, as an orchestrator does."""

from contextlib import closing, suppress
from http.client import HTTPConnection

from tests.support.hosts import WAIT_TIMEOUT


def probe(address: str, path: str, method: str = "GET") -> int:
    """Return the status of a probe, 0 if nobody listens."""
    with suppress(ConnectionError), closing(HTTPConnection(address, timeout=WAIT_TIMEOUT)) as asked:
        asked.request(method, path)
        with asked.getresponse() as answer:
            return answer.status
    return 0
