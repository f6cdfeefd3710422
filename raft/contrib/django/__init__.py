"""For Django: a client for all views, answers for errors, and the operator's commands.

    INSTALLED_APPS = [..., "raft.contrib.django"]
    MIDDLEWARE = [..., "raft.contrib.django.errors"]
    RAFT_SOCKET = "unix:///run/shop/raft.sock"

The node has a process of its own: `manage.py raft serve shop.machine:make_node`. So neither
`migrate` nor a second worker can start another one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache

from django.conf import settings
from django.db import transaction
from django.http import HttpRequest, HttpResponse

from raft.client import RaftClient
from raft.contrib.http import answer_to
from raft.errors import RaftError
from raft.shared.client.discovery import await_address, connect
from raft.types import plain

_log = logging.getLogger("raft.contrib.django")


_client_at = cache(connect)


def client() -> RaftClient:
    """Return the client of this process for the node at `settings.RAFT_SOCKET`.

    Without that setting it finds the node as `Shared()` does.
    """
    return _client_at(await_address(getattr(settings, "RAFT_SOCKET", None)))


def call_on_commit(
    command: bytes, *, operation_id: str | None = None, using: str | None = None
) -> None:
    """Send a command when the database transaction of this view has been committed.

    A command cannot be rolled back with the transaction. If it fails, the log has the error.
    """

    def send() -> None:  # Django logs its name
        client().call(command, operation_id=operation_id)

    transaction.on_commit(send, using=using, robust=True)


def errors(get_response: Callable[[HttpRequest], HttpResponse]) -> Callable[..., HttpResponse]:
    """Answer `RaftError`s in views, as `raft.contrib.flask.handle_errors` does; a middleware."""

    def middleware(request: HttpRequest) -> HttpResponse:
        return get_response(request)

    def process_exception(_: HttpRequest, error: Exception) -> HttpResponse | None:
        if not isinstance(error, RaftError):
            return None
        _log.warning("request failed: %s: %s", type(error).__name__, plain(str(error)))
        found = answer_to(error)
        return HttpResponse(found.text, status=found.status, headers=found.headers())

    middleware.process_exception = process_exception  # type: ignore[attr-defined]
    return middleware
