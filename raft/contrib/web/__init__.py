"""The admin web page: a WSGI application that shows the cluster and its application.

    client = RaftClient()
    application = make_page(client, token=os.environ["OPERATOR_TOKEN"])

Serve the page with `raft web`, or mount it under a path in your own application (see
docs/operating.md). It requires Flask. The `/livez` and `/readyz` health checks for load balancers
need no login.
"""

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
from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Response

from raft.client import RaftClient
from raft.contrib.web.actions import ACTIONS, perform_action
from raft.contrib.web.cluster import ClusterMonitor, PageStatus
from raft.contrib.web.filters import FILTERS
from raft.contrib.web.primitives import LocalReader, lock_list_context, overview_context
from raft.contrib.web.runs import find_runs, run_detail_context, run_list_context
from raft.errors import InvalidConfigError, RaftError
from raft.logs import get_logger
from raft.runtime import THREADS, Throttle
from raft.service.operations import advise_on_socket
from raft.shared.durable.results import RunNotFoundError
from raft.types import sanitize_for_log
from raft.util.variables import unquote

_log = get_logger(__name__)

MIN_TOKEN_LENGTH = 16  # minimum length of the login token, in characters
_PUBLIC_ENDPOINTS = ("livez", "readyz")  # Flask endpoints that need no login
_READ_ONLY_ENDPOINTS = ("show", "runs", "run", "locks")  # Flask endpoints that only read data
# Matches the URL of a read-only view.
_VIEW_URL_PATTERN = re.compile(r"/(runs(/[0-9]+)?|locks)?(\?[!-~]*)?")
_SESSION_LIFETIME = timedelta(hours=12)  # a session cookie expires this long after it was last set
MAX_REQUEST_BYTES = 64 * 1024  # maximum size of a request body, in bytes
# Minimum seconds between log records for each kind of rejected request.
_REJECTION_LOG_INTERVAL = 1.0


def make_page(
    client: RaftClient,
    *,
    token: str = "",
    is_operator: Callable[[Request], bool] | None = None,
) -> Flask:
    """Create the admin web page as a Flask application.

    A user is an operator if `is_operator` returns True for the request or, without `is_operator`,
    after logging in with `token`. Changing the token ends all login sessions. A logout invalidates
    copies of the cookie only in the process that handled it, until that process restarts. The page
    rejects cross-site requests, and a cookie that was set over HTTPS is never sent over HTTP.

    Operators see everything, including the arguments and results of runs. They can change the
    cluster's membership, free locks, control runs and remove schedules. Other users can access only
    the login form, `/livez` and `/readyz`.

    `/runs` lists runs, `/runs?find=order+17` finds them by id or number, `/runs/NUMBER` shows one,
    and `/locks` lists locks. The page refreshes every two seconds, and responds with 503 while its
    node does not respond. Due times are in the schedule's zone, and other times in the host's.
    Deleting a run does not free its id. The page reads from its own host's node, so it also loads
    without a leader, and then warns that its data may be stale.

    Three buttons need care:

    - "Free" takes a lock from its owner, which may keep working until it next renews the lock.
    - "Cancel run" lets the current step finish, and ends the run. Its `finally` blocks run only if
      you tick "with its cleanup steps".
    - "Discard and repeat" runs the chosen step and all later ones again, with the same
      `step_key()`.

    Raises:
        InvalidConfigError: `is_operator` is not given, and `token` is shorter than 16 characters.
    """
    if is_operator is None and len(token) < MIN_TOKEN_LENGTH:
        raise InvalidConfigError(
            "the admin page requires authentication because it can change the cluster: pass a"
            f" token of at least {MIN_TOKEN_LENGTH} characters, or an is_operator function"
        )
    app = Flask(__name__, static_folder=None)
    app.secret_key = _derive_signing_key(token or secrets.token_hex())
    app.session_interface = _HttpsAwareSessionInterface()
    app.config.update(
        SESSION_COOKIE_NAME="raft_page",
        SESSION_COOKIE_SAMESITE="Strict",
        PERMANENT_SESSION_LIFETIME=_SESSION_LIFETIME,
        MAX_CONTENT_LENGTH=MAX_REQUEST_BYTES,
    )
    # A redirect to the mount point's final slash would name the host that a proxy has put in.
    app.url_map.strict_slashes = False
    app.jinja_env.filters.update(FILTERS)
    page = _AdminPage(client, token, is_operator)
    app.before_request(page.check_access)
    app.after_request(page.add_security_headers)
    app.add_url_rule("/", "show", page.overview)
    app.add_url_rule("/runs", "runs", page.list_runs)
    app.add_url_rule("/runs/<int:number>", "run", page.run_detail)
    app.add_url_rule("/locks", "locks", page.list_locks)
    app.add_url_rule("/login", "login", page.login, methods=["POST"])
    app.add_url_rule("/logout", "logout", page.logout, methods=["POST"])
    app.add_url_rule("/do/<action>", "act", page.handle_action, methods=["POST"])
    app.add_url_rule("/livez", "livez", page.livez)
    app.add_url_rule("/readyz", "readyz", page.readyz)
    app.register_error_handler(RaftError, page.handle_node_error)
    app.register_error_handler(HTTPException, _render_http_error)
    return app


def _derive_signing_key(token: str) -> bytes:
    """Derive the cookie signing key from the login token.

    scrypt is deliberately slow, which makes it expensive to brute-force the token from a cookie.
    """
    return hashlib.scrypt(token.encode(), salt=b"raft page", n=2**14, r=8, p=1)


def _return_path() -> str:
    """Return the path and query of the view that submitted the form.

    Any other target is replaced with the overview page, which prevents open redirects.
    """
    back = request.form.get("back", "")
    return back if _VIEW_URL_PATTERN.fullmatch(back) else "/"


def _render(view: str, **values: Any) -> str:
    query = request.query_string.decode(errors="replace")
    here = f"{request.path}?{query}" if query else request.path
    return render_template(f"page_{view}.html", **{"here": here} | values)


def _render_http_error(error: HTTPException) -> ResponseReturnValue:
    """Explain a refused request, with a link to the overview."""
    return _render("refusal", error=error), error.code or 500, error.get_headers()


class _HttpsAwareSessionInterface(SecureCookieSessionInterface):
    """Marks the session cookie as Secure once a session has used HTTPS, even behind a proxy."""

    def get_cookie_secure(self, app: Flask) -> bool:
        """Return True if the browser has used HTTPS at any time in this session."""
        if request.is_secure or request.headers.get("Origin", "").startswith("https://"):
            session["is_https"] = True
        return "is_https" in session


class _AdminPage:
    """The request handlers and access control of the admin web page."""

    def __init__(
        self, client: RaftClient, token: str, is_operator: Callable[[Request], bool] | None
    ) -> None:
        self._client = client
        self._monitor = ClusterMonitor(client)
        self._token = token
        self._is_operator = is_operator or self._has_logged_in
        # Ids of the sessions that have ended. Only authenticated operators can add to this set, so
        # it needs no size limit.
        self._revoked_sessions: set[object] = set()
        self._log_throttles = defaultdict[str, Throttle](
            lambda: Throttle(THREADS, _REJECTION_LOG_INTERVAL)
        )

    # ---- access control ----

    def check_access(self) -> ResponseReturnValue | None:
        """Reject unauthenticated and cross-site requests. Return None to let a request proceed."""
        g.nonce = secrets.token_urlsafe(16)
        if request.routing_exception or request.endpoint in ("login", *_PUBLIC_ENDPOINTS):
            return None
        is_view = request.endpoint in _READ_ONLY_ENDPOINTS
        if not self._is_operator(request):
            if self._token and is_view:
                return _render("login"), 401
            self._log_rejection("unauthenticated request")
            if self._token:
                return _render("login", here=_return_path(), has_ended=True), 403
            abort(403, "Only operators may see this.")
        if not is_view and not self._passes_csrf_check():
            self._log_rejection("cross-site request")
            abort(403, "This form is outdated, or comes from another site, so it had no effect.")
        session.setdefault("form", secrets.token_urlsafe(16))
        return None

    def _has_logged_in(self, _: Request) -> bool:
        """Return True if the cookie belongs to a login session that has not been revoked.

        The server tracks revoked sessions because copies of a cookie remain valid after a logout.
        """
        session_id = session.get("is_operator")
        return bool(session_id) and session_id not in self._revoked_sessions

    def _revoke_session(self) -> None:
        if session_id := session.get("is_operator"):
            self._revoked_sessions.add(session_id)

    def _passes_csrf_check(self) -> bool:
        """Return True if the request has a valid CSRF token, or an Origin that matches its Host.

        The Origin check alone is not enough, because a reverse proxy may rewrite the Host header.
        """
        expected, given = session.get("form", ""), request.form.get("form", "")
        if expected and hmac.compare_digest(given.encode(), expected.encode()):
            return True
        return request.headers.get("Origin", "").partition("://")[2] == request.host

    def _log_rejection(self, who: str) -> None:
        if self._log_throttles[who].allow():
            path, origin = (
                sanitize_for_log(request.path),
                sanitize_for_log(request.headers.get("Origin", "")),
            )
            _log.warning(
                "rejected %s path=%s from=%s origin=%s", who, path, request.remote_addr, origin
            )

    def add_security_headers(self, response: Response) -> Response:
        """Add security headers, including a CSP that allows only the page's own script."""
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
        """Start a login session if the token is correct, and redirect back to the view."""
        typed = request.form.get("token", "")
        given = {typed.encode(), unquote(typed).encode()}  # it may be copied from an env file
        back = re.sub(r"[?&]wrong=1$", "", request.script_root + _return_path())
        if self._token and any(hmac.compare_digest(each, self._token.encode()) for each in given):
            self._revoke_session()
            # The value doubles as the session id.
            session["is_operator"] = secrets.token_urlsafe(16)
            return redirect(back, 303)
        self._log_rejection("login with incorrect token")
        return redirect(f"{back}{'&' if '?' in back else '?'}wrong=1", 303)

    def logout(self) -> ResponseReturnValue:
        """End the login session. This process rejects copies of its cookie until it restarts."""
        self._revoke_session()
        session.clear()
        return redirect(url_for("show"), 303)

    # ---- views and actions ----

    def overview(self) -> ResponseReturnValue:
        """Render the overview: the cluster's health, the application and the servers."""
        return self._render_view(
            "home", lambda connection, view: overview_context(connection, view.now)
        )

    def list_runs(self) -> ResponseReturnValue:
        """Render the list of runs, or redirect to the only run that a search has found."""
        function, state, wanted = (request.args.get(n, "") for n in ("function", "state", "find"))
        limit = request.args.get("most", 0, int)

        def read(connection: LocalReader, cluster: PageStatus) -> dict[str, Any]:
            found = find_runs(connection, function, wanted)
            if len(found) == 1:
                abort(redirect(url_for("run", number=found[0].number), 303))
            return run_list_context(connection, cluster, function, state, limit, found)

        return self._render_view("runs", read, function=function, wanted=wanted)

    def run_detail(self, number: int) -> ResponseReturnValue:
        """Render the detail page of a run, including its steps."""
        return self._render_view("run", partial(run_detail_context, number=number), number=number)

    def list_locks(self) -> ResponseReturnValue:
        """Render the list of locks, filtered by the name prefix in the query string."""
        name = request.args.get("name", "")
        return self._render_view(
            "locks", lambda connection, _: lock_list_context(connection, name), name=name
        )

    def _render_view(
        self, view: str, read: Callable[[LocalReader, PageStatus], dict[str, Any]], **more: Any
    ) -> ResponseReturnValue:
        """Render a view with the cluster's status and the template variables returned by `read`.

        If the shared state cannot be read, the view shows the error below the cluster's status.
        """
        cluster = self._monitor.get_status()
        try:
            if "shared" not in cluster.stats:
                raise InvalidConfigError("this node does not run the raft.shared state machine")
            context, status = read(LocalReader(self._client), cluster), 200
        except RunNotFoundError:
            context, status = {"is_unknown": True}, 404
        except (RaftError, TimeoutError) as error:
            context, status = {"unread": str(error)}, 200
        return _render(view, cluster=cluster, **more, **context), status

    def handle_action(self, action: str) -> ResponseReturnValue:
        """Perform an operator's action, and redirect back with a result message."""
        if action not in ACTIONS:
            abort(404)
        _log.info(
            "operator requested action=%s id=%s",
            action,
            sanitize_for_log(request.form.get("id", "")),
        )
        flash(*perform_action(self._client, action, request.form))
        return redirect(request.script_root + _return_path(), 303)

    def handle_node_error(self, error: RaftError) -> ResponseReturnValue:
        """Respond with 503 if the local node is unreachable. Only operators see the cause."""
        if request.endpoint in _PUBLIC_ENDPOINTS:
            return "node not responding\n", 503
        return _render("away", why=advise_on_socket(error)), 503

    # ---- health checks for load balancers ----

    def livez(self) -> ResponseReturnValue:
        """Liveness check: respond with status 200 if the local node is reachable."""
        self._client.stats()
        return "ok\n"

    def readyz(self) -> ResponseReturnValue:
        """Readiness check: respond with 200 if `Raft.is_ready` is true, and 503 otherwise."""
        return ("ok\n", 200) if self._client.is_ready() else ("not ready\n", 503)
