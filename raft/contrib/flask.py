"""For Flask: visitors get an HTTP status when the cluster cannot do what they want.

app = Flask(__name__)
handle_errors(app)
client = RaftClient("unix:///run/shop/raft.sock")
"""

from __future__ import annotations

from flask import Flask
from flask.typing import ResponseReturnValue

from raft.contrib.http import answer_to
from raft.errors import RaftError
from raft.types import plain


def handle_errors(app: Flask) -> None:
    """Turn each `RaftError` of a view into an HTTP answer, and log the error itself.

    The status is 503 with Retry-After if nothing was changed, 504 if that is not known, and 413 for
    too large a command.
    """

    def answer(error: RaftError) -> ResponseReturnValue:
        app.logger.warning("request failed: %s: %s", type(error).__name__, plain(str(error)))
        found = answer_to(error)
        return f"{found.text}\n", found.status, found.headers()

    app.register_error_handler(RaftError, answer)
