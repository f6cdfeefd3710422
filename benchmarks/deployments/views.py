"""The Flask views of docs/tutorial.md, with its timeouts. A read returns one seat, not all."""

from __future__ import annotations

import json
import os

from flask import Flask, request

from raft import NotLeaderError, RaftClient
from raft.contrib.flask import handle_errors

app = Flask(__name__)
handle_errors(app)
cluster = RaftClient()
_TIMEOUT = float(os.environ.get("VIEW_TIMEOUT") or 5)
_PLAIN_TEXT = {"Content-Type": "text/plain"}


@app.post("/seats/<seat>")
def reserve_seat(seat: str) -> tuple[str, dict[str, str]]:
    """Reserve a seat, and return its holder."""
    command = json.dumps([seat, request.form["user"]]).encode()
    try:
        holder = cluster.apply(command, timeout=_TIMEOUT).result(_TIMEOUT)
    except NotLeaderError:
        holder = cluster.call(command)
    return holder, _PLAIN_TEXT


@app.get("/seats/<seat>")
def show_seat(seat: str) -> tuple[str, dict[str, str]]:
    """Return the holder of a seat."""
    return cluster.query(seat.encode(), timeout=_TIMEOUT), _PLAIN_TEXT
