"""A page for operators, with a cluster and what applications have there: a WSGI application.

    client = RaftClient("unix:///run/shop/raft.sock")
    application = make_page(client, token=os.environ["OPERATOR_TOKEN"])

`raft web` serves it alone; a web application can mount it under a path (docs/web.md). It
needs Flask. `/livez` and `/readyz` are for load balancers, and open to everybody.
"""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from collections import defaultdict
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any

from flask import (
    Flask,
    Request,
    abort,
    flash,
    g,
    redirect,
    render_template,
    request,
    session,
    url_for,
)
from flask.sessions import SecureCookieSessionInterface
from flask.typing import ResponseReturnValue
from werkzeug.wrappers import Response

from raft.client import RaftClient
from raft.contrib.web.actions import ACTIONS, act
from raft.contrib.web.cluster import ClusterView, Watch
from raft.contrib.web.filters import FILTERS
from raft.contrib.web.primitives import LocalParts, show_locks, show_parts
from raft.contrib.web.runs import find_run, show_run, show_runs
from raft.errors import InvalidConfigError, RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, Throttle
from raft.service.operations import advise_on_socket
from raft.shared.durable.results import RunNotFoundError
from raft.types import plain

_log = get_logger(__name__)

_SHORTEST_TOKEN = 16  # characters
_OPEN = ("livez", "readyz")  # to everybody
_VIEWS = ("show", "runs", "run", "locks")  # they change nothing
_VIEW = re.compile(r"/(runs(/[0-9]+)?|locks)?(\?[!-~]*)?")  # the address of one of them
_LONGEST_VISIT = timedelta(hours=12)  # without a look at the page
MOST_BYTES = 64 * 1024  # of a form
_LOG_PERIOD = 1.0  # seconds between two lines about strangers


def make_page(
    client: RaftClient,
    *,
    token: str = "",
    is_operator: Callable[[Request], bool] | None = None,
) -> Flask:
    """Return the application. An operator is who knows the `token`, or whom `is_operator` accepts.

    Operators see everything, also the arguments and results of runs. They can change the members,
    free locks, and cancel and repeat runs. Nobody else sees more than `/livez` and `/readyz`. A new
    token ends all visits.

    Raises `InvalidConfigError` unless there is one of the two, and the token is long.
    """
    if is_operator is None and len(token) < _SHORTEST_TOKEN:
        raise InvalidConfigError(
            f"the page can change the cluster: give a token of at least {_SHORTEST_TOKEN}"
            " characters, or is_operator=..."
        )
    app = Flask(__name__, static_folder=None)
    app.secret_key = _slow_key(token or secrets.token_hex())
    app.session_interface = _Visits()
    app.config.update(
        SESSION_COOKIE_NAME="raft_page",
        SESSION_COOKIE_SAMESITE="Strict",
        PERMANENT_SESSION_LIFETIME=_LONGEST_VISIT,
        MAX_CONTENT_LENGTH=MOST_BYTES,
    )
    app.jinja_env.filters.update(FILTERS)
    page = _Page(client, token, is_operator)
    app.before_request(page.check)
    app.after_request(page.protect)
    app.add_url_rule("/", "show", page.show)
    app.add_url_rule("/runs", "runs", page.runs)
    app.add_url_rule("/runs/<int:number>", "run", page.run)
    app.add_url_rule("/locks", "locks", page.locks)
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


def _back() -> str:
    """Return the view from which a form was sent; never another place than this page."""
    back = request.form.get("back", "")
    return request.script_root + back if _VIEW.fullmatch(back) else url_for("show")


def _render(view: str, **values: Any) -> str:
    query = request.query_string.decode(errors="replace")
    here = f"{request.path}?{query}" if query else request.path
    return render_template(f"page_{view}.html", here=here, **values)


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
        self._watch = Watch(client)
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
        if request.endpoint not in ("login", *_VIEWS) and not self._is_ours():
            self._complain("a request")
            return "This request comes from another site, and was refused.\n", 403
        if request.endpoint == "login":
            return None
        if self._is_operator(request):
            session.setdefault("form", secrets.token_urlsafe(16))
            return None
        if self._token and request.endpoint in _VIEWS:
            return _render("login"), 401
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
        back = re.sub(r"[?&]wrong=1$", "", _back())
        if self._token and hmac.compare_digest(given, self._token.encode()):
            self._end_visit()
            session["is_operator"] = secrets.token_urlsafe(16)  # names the visit
            return redirect(back, 303)
        self._complain("a wrong token")
        return redirect(f"{back}{'&' if '?' in back else '?'}wrong=1", 303)

    def logout(self) -> ResponseReturnValue:
        """End the visit, also for copies of its cookie, as long as this process runs."""
        self._end_visit()
        session.clear()
        return redirect(url_for("show"), 303)

    # ---- the page ----

    def show(self) -> ResponseReturnValue:
        """Show whether the cluster is up, what applications have there, and the servers."""
        return self._view("home", lambda parts, _: show_parts(parts))

    def runs(self) -> ResponseReturnValue:
        """Show the runs of a function or of all, or lead to the one with an id or a number."""
        function, state, wanted = (request.args.get(n, "") for n in ("function", "state", "find"))
        most = request.args.get("most", 0, int)

        def read(parts: LocalParts, cluster: ClusterView) -> dict[str, Any]:
            if wanted.strip() and (number := find_run(parts, function, wanted)):
                abort(redirect(url_for("run", number=number), 303))
            return show_runs(parts, cluster, function, state, most)

        return self._view("runs", read, function=function, wanted=wanted)

    def run(self, number: int) -> ResponseReturnValue:
        """Show a run with its steps."""
        return self._view("run", partial(show_run, number=number), number=number)

    def locks(self) -> ResponseReturnValue:
        """Show the locks whose names begin in some way."""
        name = request.args.get("name", "")
        return self._view("locks", lambda parts, _: show_locks(parts, name), name=name)

    def _view(
        self, view: str, read: Callable[[LocalParts, ClusterView], dict[str, Any]], **more: Any
    ) -> ResponseReturnValue:
        """Show the state of the cluster, and below it what can be read of the shared parts."""
        cluster = self._watch.look()
        try:
            if "shared" not in cluster.stats:
                raise InvalidConfigError("this node has no shared parts")
            found, status = read(LocalParts(self._client), cluster), 200
        except RunNotFoundError:
            found, status = {"is_unknown": True}, 404
        except (RaftError, TimeoutError) as error:
            found, status = {"unread": str(error)}, 200
        return _render(view, cluster=cluster, **more, **found), status

    def act(self, action: str) -> ResponseReturnValue:
        """Do what an operator has asked for, and show the page again."""
        if action not in ACTIONS:
            return "The page does not know this action.\n", 404
        _log.info("operator asks for action=%s id=%s", action, plain(request.form.get("id", "")))
        flash(act(self._client, action, request.form))
        return redirect(_back(), 303)

    def fail(self, error: RaftError) -> ResponseReturnValue:
        """Say that the node does not answer; why, only to operators."""
        if request.endpoint in _OPEN:
            return "no answer\n", 503
        return _render("away", why=advise_on_socket(error)), 503

    # ---- for load balancers ----

    def livez(self) -> ResponseReturnValue:
        """Tell whether the node answers."""
        self._client.stats()
        return "ok\n"

    def readyz(self) -> ResponseReturnValue:
        """Tell whether requests can be served here: see `Raft.is_ready`."""
        return ("ok\n", 200) if self._client.is_ready() else ("not ready\n", 503)
