"""A slow state machine, and a view that is written like those of the manual."""

import os
import time
from dataclasses import dataclass, field

from flask import Flask

from raft import RaftClient
from raft.contrib.flask import handle_errors
from raft.shared import SharedMachine
from raft.state import StateMachine, command, query

VIEW_TIMEOUT = 10.0  # seconds


@dataclass
class Hall(StateMachine):
    """The visitors who have booked, in order."""

    sold: list[int] = field(default_factory=list)

    @command
    def book(self, visitor: int) -> int:
        time.sleep(float(os.environ["COST"]))
        self.sold.append(visitor)
        return visitor

    @query
    def buyers(self) -> list[int]:
        return self.sold


def machine() -> SharedMachine:
    """Return the hall together with the shared locks."""
    return SharedMachine(Hall())


def web() -> Flask:
    """Return the web application."""
    app, cluster = Flask(__name__), RaftClient()
    handle_errors(app)

    @app.post("/book/<int:visitor>")
    def book(visitor: int) -> str:
        result = cluster.apply(Hall.book.encode(visitor), within=VIEW_TIMEOUT).result()
        return str(Hall.book.decode(result))

    return app
