"""The Flask application. Any number of worker processes can share their host's Raft node."""

from __future__ import annotations

import json
import operator
import os
import time
import uuid
from collections.abc import Iterator
from functools import partial

from flask import (
    Flask,
    Response,
    jsonify,
    redirect,
    render_template,
    render_template_string,
    request,
)
from flask.typing import ResponseReturnValue

from examples.board import PAGE
from raft import NotLeaderError, RaftError
from raft.client import RaftClient
from raft.contrib.flask import handle_errors

STREAM_SECONDS = 5.0  # a stopping gunicorn may serve one more stream on each open connection

app = Flask(__name__)
handle_errors(app)
cluster = RaftClient()


@app.get("/")
def show() -> ResponseReturnValue:
    """Render the current flags and counter, including changes made through other hosts."""
    state = cluster.query(b"")
    return render_template_string(
        PAGE,
        host=os.environ["HOST"],
        leader=cluster.leader_with_id()[1],
        operation=uuid.uuid4(),
        flags=sorted(state["flags"].items()),
        count=state["count"],
        live_url="/live",
    )


@app.get("/live")
def live() -> ResponseReturnValue:
    """Render a page that follows `/events`."""
    return render_template("live.html", host=os.environ["HOST"])


@app.get("/events")
def events() -> ResponseReturnValue:
    """Send the state and its changes as server-sent events. Each open page occupies a thread."""
    return Response(stream_states(), mimetype="text/event-stream")


def stream_states() -> Iterator[str]:
    """Yield events for a few seconds, so that the web server can stop. The browser reconnects."""
    yield "retry: 100\n\n"
    watch, state = cluster.watch(b""), None
    end = time.monotonic() + STREAM_SECONDS
    try:
        while (left := end - time.monotonic()) > 0:
            state = watch.wait_for(partial(operator.ne, state), left)
            yield f"data: {json.dumps(state)}\n\n"
    except RaftError as error:  # the response has begun, so `handle_errors` cannot answer
        app.logger.warning("event stream failed: %s", error)


@app.post("/count")
def count() -> ResponseReturnValue:
    """Increment the counter. The operation id makes a double submission count only once."""
    operation = request.headers.get("Idempotency-Key") or request.form.get("operation", "")
    total = cluster.call(b'{"count": 1}', operation_id=operation)
    return jsonify(total) if "Idempotency-Key" in request.headers else redirect("/", 303)


@app.post("/flags")
def set_flag() -> ResponseReturnValue:
    """Turn a feature on or off with `apply`, which only the leader accepts."""
    change = {"flag": request.form["flag"], "is_on": bool(request.form.get("is_on"))}
    command = json.dumps(change).encode()
    try:
        cluster.apply(command, timeout=10).result(10)
    except NotLeaderError:  # the command had no effect, so it is safe to forward it
        cluster.call(command)
    return redirect("/", 303)
