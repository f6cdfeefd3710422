"""Keeps the clients of an application away from the real node while its tests run.

While a test has a fresh node, they use that. Without one, a test that reaches a real node on
purpose looks exactly like one that does so by accident. So a client refuses only in a project that
has RAFT_APP or a `RaftClient()` without an address.
"""

import os
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import NamedTuple

from raft.errors import InvalidConfigError
from raft.ipc.failover import Nodes
from raft.ipc.protocol import normalize_address, parse_addresses, split_addresses
from raft.util.variables import read_variable

GUARDED_VARIABLE = "RAFT_TEST_GUARDED_SOCKET"
"""Tells the child processes of a test run the address of the real node, which they must not use."""

_PLUGIN_ADVICE = 'put pytest_plugins = ["raft.contrib.pytest"] into conftest.py'
_ADVICE = {
    "pytest": _PLUGIN_ADVICE,
    "django": 'add the setting TEST_RUNNER = "raft.contrib.django.testing.Runner"',
    "unittest": f"{_PLUGIN_ADVICE}, and run the tests with pytest",
}
# The module that gives each test of a runner a fresh node.
_PROVIDERS = {"pytest": "raft.contrib.pytest", "django": "raft.contrib.django.testing"}
_LOCAL_HOST = re.compile(r"^tcp://(localhost|127\.0\.0\.1|0\.0\.0\.0|\[::1?\]):")


class _Redirect(NamedTuple):
    fresh: Nodes
    real: str  # the address that RAFT_SOCKET had before the test
    closed: set[str]  # the addresses of the test's own endpoints that it has closed
    start: Callable[[], None]  # starts the node, unless it runs
    is_outer: bool  # True for the node of a class, a module or the whole run


_redirects: list[_Redirect] = []  # a stack, of which the last one counts
_test_endpoints: dict[object, str] = {}  # the open endpoints of tests and fixtures, with addresses


@contextmanager
def redirect(
    address: str, real: str, start: Callable[[], None] = lambda: None, *, is_outer: bool = False
) -> Iterator[None]:
    """Send the application's clients to `address` for the duration of the block."""
    _redirects.append(_Redirect(Nodes(parse_addresses(address)), real, set(), start, is_outer))
    try:
        yield
    finally:
        _redirects.pop()


def fresh_node_address(*, start: bool = False) -> Nodes | None:
    """Return the address of the running test's node, or None. With `start`, the node then runs."""
    redirect = _current_redirect()
    if redirect is None:
        return None
    chosen = redirect.is_outer and read_variable(os.environ, "RAFT_TEST_SOCKET")
    if chosen and all(chosen != str(other.fresh) for other in _redirects):
        return None  # a fixture has selected a node since the run began
    if start:
        redirect.start()
    return redirect.fresh


def _current_redirect() -> _Redirect | None:
    last = _redirects[-1:]  # a copy, because another thread may end the test
    return last[0] if last else None


def may_run_tests() -> bool:
    """Return False if this process has no fresh node, and has not even imported a test runner."""
    return "unittest" in sys.modules or "pytest" in sys.modules or bool(_redirects)


def is_between_tests() -> bool:
    """Return True unless a single test has a fresh node."""
    return all(each.is_outer for each in _redirects)


def note_endpoint_opened(endpoint: object, address: str) -> None:
    """Record an endpoint if a test or fixture opens it.

    One that the application opens at its import or startup serves real data, and does not count.
    """
    if _is_in_test() and not _is_importing():
        _test_endpoints[endpoint] = _canonical(address)


def note_endpoint_closed(endpoint: object) -> None:
    """Forget an endpoint once the running test ends, which may be testing an outage."""
    if address := _test_endpoints.get(endpoint):
        redirect = _current_redirect()
        if redirect is not None and not redirect.is_outer:
            redirect.closed.add(address)
        _test_endpoints.pop(endpoint, None)


def is_served_by_test(addresses: str) -> bool:
    """Return True if a test or fixture runs a node of its own at one of the addresses."""
    redirects = _redirects.copy()
    served = set(_test_endpoints.copy().values()).union(*(each.closed for each in redirects))
    served -= {str(each.fresh) for each in redirects}
    return not served.isdisjoint(map(_canonical, split_addresses(addresses)))


def _canonical(address: str) -> str:
    return _LOCAL_HOST.sub("tcp://localhost:", address)


def _is_in_test() -> bool:
    return "PYTEST_CURRENT_TEST" in os.environ or test_runner() in ("django", "unittest")


def test_runner() -> str:
    """Return "pytest", "django" or "unittest" if this process runs tests, and otherwise ""."""
    # Child processes inherit the variables. pytest before 8.2 sets only the second one.
    if "pytest" in sys.modules and (
        "PYTEST_VERSION" in os.environ or "PYTEST_CURRENT_TEST" in os.environ
    ):
        return "pytest"
    if _is_django_testing():
        return "django"
    main = getattr(sys.modules.get("__main__"), "__spec__", None)
    return "unittest" if main is not None and main.name == "unittest.__main__" else ""


def _is_django_testing() -> bool:
    # Django has no public flag. `setup_test_environment` sets this attribute for the whole run.
    utils = sys.modules.get("django.test.utils")
    return utils is not None and hasattr(getattr(utils, "_TestState", None), "saved_data")


def is_application_client(address: str, default: Callable[[], str]) -> bool:
    """Return False if a test or fixture is creating a client for a node of its own.

    `default` returns the address that a client without one would use.
    """
    redirects = _redirects.copy()
    if not (redirects or _is_in_test()):
        return True
    usual = [name for each in redirects for name in (str(each.fresh), each.real)]
    usual += [default()] if is_between_tests() else []
    return any(share_a_node(address, each) for each in usual) or _is_importing()


def share_a_node(one: str, other: str) -> bool:
    """Return True if two normalized addresses, or lists of addresses, have an item in common."""
    return not set(split_addresses(one)).isdisjoint(split_addresses(other))


def _is_importing() -> bool:
    """Return True while a module is being imported, as a test may import the application."""
    modules = (frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None))
    return "importlib._bootstrap" in modules


def check_real_node(address: str, *, was_discovered: bool) -> None:
    """Raise `InvalidConfigError`, or print a notice, if a test is about to use the real node.

    Call this only in a test run, or in its child for the address in `GUARDED_VARIABLE`.
    """
    allowed = normalize_address(read_variable(os.environ, "RAFT_TEST_SOCKET"))
    if set(split_addresses(address)) <= set(split_addresses(allowed)):
        return
    runner = test_runner()
    has_name = bool(read_variable(os.environ, "RAFT_APP"))
    if not runner and allowed:
        raise InvalidConfigError(
            f"a child process of a test must not use the real node at {address}. Use the address"
            " in RAFT_SOCKET, as RaftClient() does"
        )
    if not runner or (has_name and not allowed and _PROVIDERS.get(runner) in sys.modules):
        raise InvalidConfigError(
            "there is no node outside a single test for imports and child processes. Move this"
            " call into setUp, or into a fixture with the default scope"
        )
    if was_discovered or has_name:
        raise InvalidConfigError(
            f"a test must not use the real node at {address}. {_advice(runner, address)}"
        )
    if runner == "django":
        _print_notice(address)


def _advice(runner: str, address: str) -> str:
    return (
        f"To give each test a fresh node, name your state machine in RAFT_APP, and"
        f" {_ADVICE[runner]}. If you mean the real node, set RAFT_TEST_SOCKET={address}"
    )


@cache
def _print_notice(address: str) -> None:
    # Not a warning, which `-W error` would raise: such a project may mean the real node.
    text = f"raft: these tests use the real node at {address}. {_advice('django', address)}."
    print(text, file=sys.stderr)
