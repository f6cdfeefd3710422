"""A page that shows a cluster, and lets operators change it: a WSGI application.

    client = RaftClient("unix:///run/shop/raft.sock")
    application = make_page(client, token=os.environ["OPERATOR_TOKEN"])

`raft web` serves it alone; a web application can mount it under a path (docs/operating.md). It
needs Flask. `/livez` and `/readyz` are for load balancers, and open to everybody.
"""

from __future__ import annotations

import hashlib
import hmac
import secrets
from collections import defaultdict
from collections.abc import Callable
from datetime import timedelta

from flask import Flask, Request, flash, g, redirect, render_template, request, session, url_for
from flask.sessions import SecureCookieSessionInterface
from flask.typing import ResponseReturnValue
from werkzeug.wrappers import Response

from raft.cli.running import check_free, check_majority, leader_peers, moment
from raft.client import RaftClient
from raft.errors import InvalidConfigError, NotAppliedError, NothingNewToSnapshotError, RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, Throttle
from raft.types import Peer, ServerSuffrage, plain

_log = get_logger(__name__)

_SHORTEST_TOKEN = 16  # characters
_CHANGE_SECONDS = 10.0
_WRITE_SECONDS = 1.0  # that the page waits for a write that it times
_MOST_EVENTS = 10
_LATE = 1000  # entries by which a server that keeps up may be behind
_OPEN = ("livez", "readyz")  # to everybody
_LONGEST_VISIT = timedelta(hours=12)  # without a look at the page
MOST_BYTES = 64 * 1024  # of a form
_LOG_PERIOD = 1.0  # seconds between two lines about strangers

Action = Callable[[RaftClient, str, str], str]


def _snapshot(client: RaftClient, _: str, __: str) -> str:
    try:
        return f"Took snapshot {client.snapshot()}."
    except NothingNewToSnapshotError:
        return "Nothing was applied since the last snapshot."


def _add(client: RaftClient, server_id: str, address: str) -> str:
    check_free(client, server_id, address)
    client.add_voter(server_id, address, timeout=_CHANGE_SECONDS, catch_up=True)
    return f"{server_id} has a vote."


def _demote(client: RaftClient, server_id: str, _: str) -> str:
    check_majority(client, server_id)
    client.demote_voter(server_id, timeout=_CHANGE_SECONDS)
    return f"{server_id} has no vote."


def _remove(client: RaftClient, server_id: str, _: str) -> str:
    check_majority(client, server_id)
    client.remove_server(server_id, timeout=_CHANGE_SECONDS)
    return f"{server_id} is removed. Now stop it."


_ACTIONS: dict[str, Action] = {
    "transfer": lambda client, server_id, _: f"{client.leadership_transfer(server_id)} leads.",
    "snapshot": _snapshot,
    "add": _add,
    "demote": _demote,
    "remove": _remove,
}


def _health(peer: Peer | None) -> str:
    """Return in a word how a server is, as its leader knows it."""
    if peer is None:
        return "leads"
    if peer.failures:
        return "silent"
    if peer.match_index is None:
        return ""
    if peer.counts is False and peer.suffrage is ServerSuffrage.VOTER:
        return "does not count"
    return "late" if (peer.lag or 0) > _LATE else "keeps up"


def make_page(
    client: RaftClient,
    *,
    token: str = "",
    is_operator: Callable[[Request], bool] | None = None,
) -> Flask:
    """Return the application. An operator is who knows the `token`, or whom `is_operator` accepts.

    Operators see everything, and can change the members. Nobody else sees more than `/livez` and
    `/readyz`. A new token ends all visits.

    Raises `InvalidConfigError` unless there is one of the two, and the token is long.
    """
    if is_operator is None and len(token) < _SHORTEST_TOKEN:
        raise InvalidConfigError(
            f"the page can change the cluster: give a token of at least {_SHORTEST_TOKEN}"
            " characters, or is_operator=..."
        )
    app = Flask(__name__, template_folder=".", static_folder=None)
    app.secret_key = _slow_key(token or secrets.token_hex())
    app.session_interface = _Visits()
    app.config.update(
        SESSION_COOKIE_NAME="raft_page",
        SESSION_COOKIE_SAMESITE="Strict",
        PERMANENT_SESSION_LIFETIME=_LONGEST_VISIT,
        MAX_CONTENT_LENGTH=MOST_BYTES,
    )
    page = _Page(client, token, is_operator)
    app.before_request(page.check)
    app.after_request(page.protect)
    app.add_url_rule("/", "show", page.show)
    app.add_url_rule("/login", "login", page.login, methods=["POST"])
    app.add_url_rule("/logout", "logout", page.logout, methods=["POST"])
    app.add_url_rule("/do/<action>", "act", page.act, methods=["POST"])
    app.add_url_rule("/livez", "livez", page.livez)
    app.add_url_rule("/readyz", "readyz", page.readyz)
    app.register_error_handler(RaftError, page.fail)
    return app


def _slow_key(token: str) -> bytes:
    """Return what signs the cookies: who has one needs long for each guess at the token."""
    return hashlib.scrypt(token.encode(), salt=b"raft page", n=2**14, r=8, p=1)


class _Visits(SecureCookieSessionInterface):
    """Cookies that never go over plain HTTP if they were made over HTTPS, behind a proxy, too."""

    def get_cookie_secure(self, app: Flask) -> bool:
        """Tell whether the browser came by HTTPS."""
        if request.is_secure or request.headers.get("Origin", "").startswith("https://"):
            session["is_https"] = True
        return "is_https" in session


class _Page:
    """What the application answers."""

    def __init__(
        self, client: RaftClient, token: str, is_operator: Callable[[Request], bool] | None
    ) -> None:
        self._client = client
        self._token = token
        self._is_operator = is_operator or self._has_logged_in
        self._ended: set[object] = set()  # visits; it grows only by what operators do
        self._complaints = defaultdict[str, Throttle](lambda: Throttle(THREADS, _LOG_PERIOD))

    # ---- who may do what ----

    def check(self) -> ResponseReturnValue | None:
        """Refuse strangers, and whatever another site has made a browser send."""
        g.nonce = secrets.token_urlsafe(16)
        if request.endpoint in _OPEN:
            return None
        if request.endpoint not in ("login", "show") and not self._is_ours():
            self._complain("a request")
            return "This request comes from another site, and was refused.\n", 403
        if request.endpoint == "login" or self._is_operator(request):
            return None
        if self._token and request.endpoint == "show":
            return render_template("page.html", is_operator=False), 401
        self._complain("a stranger")
        return "Only operators may see this.\n", 403

    def _has_logged_in(self, _: Request) -> bool:
        """Tell whether the cookie is of a visit that goes on: copies of it outlive a logout."""
        visit = session.get("is_operator")
        return bool(visit) and visit not in self._ended

    def _end_visit(self) -> None:
        if visit := session.get("is_operator"):
            self._ended.add(visit)

    def _is_ours(self) -> bool:
        """Tell whether the page itself has sent a form, or a program that says so.

        The name of the host does not tell: proxies put their own in its place.
        """
        known, given = session.get("form", ""), request.form.get("form", "")
        if known and hmac.compare_digest(given.encode(), known.encode()):
            return True
        return request.headers.get("Origin", "").partition("://")[2] == request.host

    def _complain(self, who: str) -> None:
        if self._complaints[who].admits():
            path, origin = plain(request.path), plain(request.headers.get("Origin", ""))
            _log.warning(
                "refused %s path=%s from=%s origin=%s", who, path, request.remote_addr, origin
            )

    def protect(self, response: Response) -> Response:
        """Let the browser run nothing but the page's own script."""
        own = f"'nonce-{g.nonce}'"
        response.headers["Content-Security-Policy"] = (
            f"default-src 'none'; style-src {own}; script-src {own};"
            " connect-src 'self'; form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
        )
        response.headers["Cache-Control"] = "no-store"
        response.headers["Referrer-Policy"] = "same-origin"
        response.headers["X-Content-Type-Options"] = "nosniff"
        return response

    def login(self) -> ResponseReturnValue:
        """Take the token."""
        given = request.form.get("token", "").encode()
        if self._token and hmac.compare_digest(given, self._token.encode()):
            self._end_visit()
            session["is_operator"] = secrets.token_urlsafe(16)  # names the visit
            return redirect(url_for("show"), 303)
        self._complain("a wrong token")
        return redirect(url_for("show", wrong=1), 303)

    def logout(self) -> ResponseReturnValue:
        """End the visit, also for copies of its cookie, as long as this process runs."""
        self._end_visit()
        session.clear()
        return redirect(url_for("show"), 303)

    # ---- the page ----

    def show(self) -> ResponseReturnValue:
        """Show the cluster, as the node of this host and the leader know it."""
        session.setdefault("form", secrets.token_urlsafe(16))
        client = self._client
        stats, peers = client.stats(), {peer.id: peer for peer in leader_peers(client)}
        leader = client.leader_with_id()[1]
        return render_template(
            "page.html",
            is_operator=True,
            stats=stats,
            leader=leader,
            troubles=client.explain(),
            room=client.store_stats().get("room_bytes"),
            seconds=self._time_write() if leader else None,
            events=[(moment(each.at), each) for each in client.history()[: -_MOST_EVENTS - 1 : -1]],
            servers=[
                (server, peers.get(server.id), _health(peers.get(server.id)))
                for server in client.get_configuration().servers
            ],
        )

    def _time_write(self) -> float | None:
        try:
            return self._client.time_write(_WRITE_SECONDS).applied
        except (RaftError, TimeoutError):  # the troubles say why
            return None

    def act(self, action: str) -> ResponseReturnValue:
        """Do what an operator has asked for, and show the page again."""
        if action not in _ACTIONS:
            return "The page does not know this action.\n", 404
        server_id, address = request.form.get("id", ""), request.form.get("address", "")
        _log.info("operator asks for action=%s id=%s", action, plain(server_id))
        try:
            flash(_ACTIONS[action](self._client, server_id, address))
        except (RaftError, TimeoutError) as error:
            is_certain = isinstance(error, NotAppliedError)
            flash(f"{'Nothing was changed' if is_certain else 'It is not known'}: {error}")
        return redirect(url_for("show"), 303)

    def fail(self, error: RaftError) -> ResponseReturnValue:
        """Say that the node does not answer; why, only to operators."""
        if request.endpoint in _OPEN:
            return "no answer\n", 503
        return f"The node of this host does not answer: {error}\n", 503

    # ---- for load balancers ----

    def livez(self) -> ResponseReturnValue:
        """Tell whether the node answers."""
        self._client.stats()
        return "ok\n"

    def readyz(self) -> ResponseReturnValue:
        """Tell whether requests can be served here: see `Raft.is_ready`."""
        return ("ok\n", 200) if self._client.is_ready() else ("not ready\n", 503)
