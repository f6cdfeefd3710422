"""The board's live page and its server-sent events, for `flask_app` and `django_app`.

Each stream ends after a few seconds, so that the web server can stop. The browser reconnects.
"""

import json
import logging
import operator
import time
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path

from raft import RaftClient, RaftError

LIVE_PAGE = Path(__file__).with_name("live.html").read_text(encoding="utf-8")
# Without these, nginx and Django's GZipMiddleware hold the events back.
HEADERS = {"X-Accel-Buffering": "no", "Content-Encoding": "identity"}

_STREAM_SECONDS = 5.0  # a stopping gunicorn may serve one more stream on each open connection
_FIRST_EVENT = "retry: 1000\n\n"  # milliseconds until the browser reconnects, if the query fails

_log = logging.getLogger(__name__)


def stream_states(cluster: RaftClient) -> Iterator[str]:
    """Yield the state and its changes, for WSGI. Each open page occupies a thread."""
    yield _FIRST_EVENT
    watch, state, end = cluster.watch(b""), None, time.monotonic() + _STREAM_SECONDS
    try:
        while (left := end - time.monotonic()) > 0:
            state = watch.wait_for(partial(operator.ne, state), left)
            yield f"retry: 100\ndata: {json.dumps(state)}\n\n"
    except RaftError as error:  # the response has begun, so it cannot get an error status
        _log.warning("event stream failed: %s", error)


async def stream_states_async(cluster: RaftClient) -> AsyncIterator[str]:
    """The same for ASGI, under which Django would buffer a plain generator to its end."""
    yield _FIRST_EVENT
    watch, state, end = cluster.watch(b""), None, time.monotonic() + _STREAM_SECONDS
    try:
        while (left := end - time.monotonic()) > 0:
            state = await watch.wait_for_async(partial(operator.ne, state), left)
            yield f"retry: 100\ndata: {json.dumps(state)}\n\n"
    except RaftError as error:
        _log.warning("event stream failed: %s", error)
