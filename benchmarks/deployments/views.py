"""Flask views that reserve and read a seat, with the timeouts of docs/tutorial.md."""

import json
import os

from flask import Flask, request

from benchmarks.deployments.seats import DataclassSeats, is_dataclass_state
from raft import RaftClient
from raft.contrib.flask import handle_errors

app = Flask(__name__)
handle_errors(app)
cluster = RaftClient()
_TIMEOUT = float(os.environ.get("VIEW_TIMEOUT") or 5)
_PLAIN_TEXT = {"Content-Type": "text/plain"}


@app.post("/seats/<seat>")
def reserve_seat(seat: str) -> tuple[str, dict[str, str]]:
    """Reserve a seat, and return its holder."""
    if is_dataclass_state():
        command = DataclassSeats.reserve.encode(seat, request.form["user"])
    else:
        command = json.dumps([seat, request.form["user"]]).encode()
    return cluster.apply(command, within=_TIMEOUT).result(), _PLAIN_TEXT


@app.get("/seats/<seat>")
def show_seat(seat: str) -> tuple[str, dict[str, str]]:
    """Return the holder of a seat."""
    question = DataclassSeats.holder.encode(seat) if is_dataclass_state() else seat.encode()
    return cluster.query(question, timeout=_TIMEOUT), _PLAIN_TEXT
