"""The HTTP API of the key-value service. The status code gives the outcome of a request.

200       Success.
400, 413  Invalid input. Nothing was changed.
401, 415  The membership change has no valid token, or is not JSON.
404       The key does not exist.
421       Only the leader can handle this request. The response names the leader.
503       The command was not applied, and is safe to retry.
504       The outcome is unknown. Read the key before retrying.
"""

import hmac
import json
import math
from typing import Any, NoReturn

from flask import Flask, Response, jsonify, request
from werkzeug.exceptions import HTTPException, RequestEntityTooLarge

from examples.kv.machine import KVMachine, encode_delete, encode_member, encode_put
from raft import (
    CatchUpError,
    NotAppliedError,
    NotLeaderError,
    OutcomeUnknownError,
    Raft,
    RaftError,
    Server,
)

MAX_BODY = 1024 * 1024
MAX_KEY = 512  # characters
ANSWER_SECONDS = 5.0  # how long a request waits for its command to be applied
MEMBERSHIP_TIMEOUT = 30.0  # how long a request waits for a membership change
ENQUEUE_TIMEOUT = 2.0  # how long a request waits for space in the leader's queue
_MAX_DEPTH = 100  # maximum nesting depth of JSON arrays and objects
APPLIED_HEADER = "X-Raft-Applied-Index"


class BadInputError(Exception):
    """The request is invalid. The message tells the client what to send instead."""


class NotAllowedError(Exception):
    """A membership change was rejected. `status` is the HTTP status code to respond with."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def create_app(node: Raft, machine: KVMachine, token: str) -> Flask:
    """Create the Flask application for one node. `token` authorizes membership changes."""
    app = Flask("kv")
    app.config["MAX_CONTENT_LENGTH"] = MAX_BODY
    views = Views(node, machine, token)
    app.add_url_rule("/kv/", view_func=views.no_key, methods=["GET", "PUT", "DELETE"])
    app.add_url_rule("/kv/<path:key>", "read", views.read, methods=["GET"])
    app.add_url_rule("/kv/<path:key>", "put", views.put, methods=["PUT"])
    app.add_url_rule("/kv/<path:key>", "delete", views.delete, methods=["DELETE"])
    app.add_url_rule("/status", view_func=views.status)
    app.add_url_rule("/dump", view_func=views.dump)
    app.add_url_rule("/join", view_func=views.join, methods=["POST"])
    app.add_url_rule("/leave", view_func=views.leave, methods=["POST"])
    app.register_error_handler(BadInputError, lambda error: error_response(400, str(error)))
    app.register_error_handler(
        NotAllowedError, lambda error: error_response(error.status, str(error))
    )
    app.register_error_handler(RequestEntityTooLarge, views.too_large)
    app.register_error_handler(HTTPException, views.http_error)
    app.register_error_handler(RaftError, views.raft_error)
    return app


def error_response(status: int, message: str, **more: Any) -> Response:
    """Return a JSON error response with the given status code."""
    response = jsonify(error=message, **more)
    response.status_code = status
    return response


class Views:
    """The Flask views of one node. They are called concurrently from several threads."""

    def __init__(self, node: Raft, machine: KVMachine, token: str) -> None:
        self._node = node
        self._machine = machine
        self._token = token

    # ---- keys ----

    def no_key(self) -> NoReturn:
        raise BadInputError("the key is empty: use /kv/<key>")

    def read(self, key: str) -> Response:
        """Read a key from local state, which may be stale unless `?consistent=1` is given."""
        check_key(key)
        wanted = request.args.get("consistent", "0")
        if wanted not in ("0", "1"):
            raise BadInputError("consistent must be 0 or 1")
        if wanted == "1":
            self._node.read_barrier(ENQUEUE_TIMEOUT).result(ANSWER_SECONDS)
        found, value, applied = self._machine.read(key)
        response = jsonify(value) if found else error_response(404, f"no such key: {key}")
        response.headers[APPLIED_HEADER] = str(applied)
        return response

    def put(self, key: str) -> Response:
        """Set a key to the JSON value in the body."""
        check_key(key)
        return self._write(encode_put(key, read_json()))

    def delete(self, key: str) -> Response:
        """Delete a key. Deleting a missing key is not an error."""
        check_key(key)
        return self._write(encode_delete(key))

    def _write(self, command: bytes) -> Response:
        return jsonify(existed=self._node.call(command, ANSWER_SECONDS))

    # ---- the cluster ----

    def status(self) -> Response:
        """Return this node's statistics, and its view of the leader and the membership."""
        node, members = self._node, self._machine.members()
        address, leader_id = node.leader_with_id()
        future = node.get_configuration()
        _, applied = self._machine.items()
        return jsonify(
            stats=node.stats(),
            cluster=node.cluster_id(),
            ready=node.is_ready(),
            applied=applied,
            leader={"id": leader_id, "raft": address, "http": members.get(leader_id)},
            servers=[
                {
                    "id": server.id,
                    "raft": server.address,
                    "suffrage": server.suffrage.name.lower(),
                    "http": members.get(server.id),
                }
                for server in future.result().servers
            ],
        )

    def dump(self) -> Response:
        """Return this node's entire state, so that replicas can be compared."""
        values, applied = self._machine.items()
        return jsonify(values=values, applied=applied)

    def join(self) -> Response:
        """Add a node, as a voter unless `voter` is false, and record its HTTP address. Idempotent.

        The node becomes a voter only after it has caught up, so that adding an unreachable node
        cannot cost the cluster its quorum.
        """
        self._check_caller()
        node_id, raft_address, http = required_fields("id", "raft", "http")
        node, timeout = self._node, MEMBERSHIP_TIMEOUT
        if not isinstance(voter := read_json().get("voter", True), bool):
            raise BadInputError("voter must be true or false")
        if not voter:
            node.add_nonvoter(node_id, raft_address, 0, timeout).result(timeout)
        elif node.get_configuration().result().server(node_id) != Server(node_id, raft_address):
            node.add_voter(node_id, raft_address, 0, timeout, catch_up=True).result(timeout)
        # Record the address only after the node has joined, because clients are redirected to it if
        # the node becomes the leader.
        self._node.apply(encode_member(node_id, http), ENQUEUE_TIMEOUT).result(ANSWER_SECONDS)
        return jsonify(joined=node_id)

    def leave(self) -> Response:
        """Remove a node and forget its HTTP address."""
        self._check_caller()
        (node_id,) = required_fields("id")
        if self._node.get_configuration().result().server(node_id) is None:
            return error_response(404, f"no such server: {node_id}")
        self._node.apply(encode_member(node_id, None), ENQUEUE_TIMEOUT).result(ANSWER_SECONDS)
        self._node.remove_server(node_id, timeout=MEMBERSHIP_TIMEOUT).result(MEMBERSHIP_TIMEOUT)
        return jsonify(left=node_id)

    def _check_caller(self) -> None:
        """Require the token, and a JSON content type, which cross-site HTML forms cannot send."""
        given = request.headers.get("Authorization", "").encode()
        if not hmac.compare_digest(given, f"Bearer {self._token}".encode()):
            raise NotAllowedError(401, "send the header Authorization: Bearer <cluster token>")
        if request.mimetype != "application/json":
            raise NotAllowedError(415, "send the header Content-Type: application/json")

    # ---- errors ----

    def raft_error(self, error: RaftError) -> Response:
        """Map a Raft error to a response that tells the client whether a retry is safe."""
        if isinstance(error, NotLeaderError):
            http = self._machine.members().get(error.leader_id)
            if http:
                response = error_response(
                    421, "not the leader", leader={"id": error.leader_id, "http": http}
                )
                response.headers["Location"] = f"http://{http}{request.full_path.rstrip('?')}"
                return response
        if isinstance(error, NotAppliedError | CatchUpError):
            response = error_response(503, f"not applied, try again: {error}")
            response.headers["Retry-After"] = "1"
            return response
        if isinstance(error, OutcomeUnknownError):
            return error_response(504, f"outcome unknown, it may or may not take effect: {error}")
        return error_response(500, str(error))

    def too_large(self, _: HTTPException) -> Response:
        """Respond with 413 to a request whose body exceeds `MAX_BODY`."""
        return error_response(413, f"the body is larger than {MAX_BODY} bytes")

    def http_error(self, error: HTTPException) -> Response:
        """Render Flask's own HTTP errors as JSON."""
        return error_response(error.code or 500, error.description or error.name)


def check_key(key: str) -> None:
    """Raise `BadInputError` if the key is blank or too long."""
    if not key.strip():
        raise BadInputError("the key is empty: use /kv/<key>")
    if len(key) > MAX_KEY:
        raise BadInputError(f"the key is longer than {MAX_KEY} characters")


def read_json() -> Any:
    """Parse the request body as JSON. Raises `BadInputError` if it is invalid."""
    body = request.get_data()
    if not body:
        raise BadInputError('the body is empty: send a JSON value, such as 1 or "text"')
    try:
        value = json.loads(
            body.decode("utf-8"), parse_constant=_reject_constant, parse_float=_parse_finite_float
        )
        _check_depth(value, _MAX_DEPTH)
    except (ValueError, RecursionError) as exc:
        raise BadInputError(f"the body is not UTF-8 JSON: {exc}") from exc
    return value


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


def _parse_finite_float(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError(f"{text} is too large for a number")
    return number


def _check_depth(value: object, left: int) -> None:
    """Reject a value that is nested so deeply that later responses might fail to serialize it."""
    if not left:
        raise ValueError(f"arrays and objects are nested more than {_MAX_DEPTH} levels deep")
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            _check_depth(item, left - 1)


def required_fields(*names: str) -> list[str]:
    """Return the named fields of the JSON request body. Each must be a non-empty string."""
    body = read_json()
    values = [body.get(name) for name in names] if isinstance(body, dict) else []
    if len(values) != len(names) or not all(isinstance(v, str) and v for v in values):
        raise BadInputError(f"send a JSON object with the string fields {', '.join(names)}")
    return [str(value) for value in values]
