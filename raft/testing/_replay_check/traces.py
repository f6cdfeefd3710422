"""Observes which of the application's functions a command or a query runs.

That shows whether it has used a mock, whose clocks to shift in a replay, and what to blame.
"""

import datetime
import re
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from types import CodeType, FrameType, ModuleType, SimpleNamespace
from typing import Any

_LIBRARIES = {"raft", "raftsqlite", "sqlite_utils", "freezegun", "_pytest"}
_TEST_MODULE = re.compile(r"(^|\.)(test_\w*|\w*_test|tests|conftest)$")
_RANDOM_NAMES = ("uuid4", "uuid1", "uuid7", "secrets", "urandom", "random", "randint", "choice")
_DATE_NAMES = ("now", "utcnow", "today")
# This shift changes each field of a date.
_SHIFT = datetime.timedelta(days=400, hours=5, minutes=7, seconds=11)
_SECONDS = int(_SHIFT.total_seconds())
# For each function of `time`: its shifted result, given the real function and the arguments.
_CLOCKS: dict[str, Callable[..., Any]] = {
    "time": lambda real: real() + _SECONDS,
    "time_ns": lambda real: real() + _SECONDS * 10**9,
    "monotonic": lambda real: real() + _SECONDS,
    "strftime": lambda real, form, at=None: real(
        form, at or time.localtime(time.time() + _SECONDS)
    ),
    **dict.fromkeys(
        ("gmtime", "localtime", "ctime"),
        lambda real, at=None: real(time.time() + _SECONDS if at is None else at),
    ),
}


class Trace:
    """The application's code that one call of the test's state machine has run."""

    def __init__(self, own_modules: Collection[str]) -> None:
        """A test module counts as a source of fakes, unless it is one of `own_modules`."""
        self._own_modules = own_modules
        self._globals: dict[CodeType, dict[str, Any]] = {}
        self._callables: list[tuple[Any, str, object]] = []  # namespace, name and value
        self._has_called_mock = False

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Observe the calls of the current thread."""
        before = sys.getprofile()
        sys.setprofile(self._on_event)
        try:
            yield
        finally:
            sys.setprofile(before)

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        if event != "call" or frame.f_code in self._globals:
            return
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        is_fake = module not in self._own_modules and _TEST_MODULE.search(module)
        if is_fake or module in ("unittest.mock", "mock.mock"):
            self._has_called_mock = True
        elif package not in _LIBRARIES and package not in sys.stdlib_module_names:
            names, space = frame.f_code.co_names, frame.f_globals
            self._globals[frame.f_code] = space
            # `isinstance` would evaluate a lazy object, such as Django's settings.
            modules = [vars(i) for i in map(space.get, names) if type(i) is ModuleType]
            self._callables += [
                (each, name, value)
                for each in (space, *modules)
                for name in names
                if callable(value := each.get(name))
            ]

    def has_used_mock(self) -> bool:
        """Return True if a replay would use up a mock, or call what the test had replaced."""
        return self._has_called_mock or any(
            space.get(name) is not value and getattr(value, "__module__", "") != "freezegun.api"
            for space, name, value in self._callables
        )

    def suspects(self) -> str:
        """Name the functions that mention a source of random values or a clock, or return ""."""
        found = [
            f"{', '.join(names)} in {code.co_qualname} ({code.co_filename}:{code.co_firstlineno})"
            for code in self._globals
            if (
                names := [
                    f"`{i}`" for i in (*_RANDOM_NAMES, *_DATE_NAMES, *_CLOCKS) if i in code.co_names
                ]
            )
        ]
        return "; ".join(found[:3])

    @contextmanager
    def shifted_clocks(self) -> Iterator[None]:
        """Let the observed functions see a later time, on the current thread only."""
        thread = threading.get_ident()

        def is_shifted() -> bool:
            return threading.get_ident() == thread and sys._getframe(2).f_code in self._globals

        dates = {name: _shifted_class(name, is_shifted) for name in ("date", "datetime")}
        # The module itself must keep its classes, because pickle looks them up there.
        calendars: dict[int, object] = {id(datetime): SimpleNamespace(**vars(datetime) | dates)}
        calendars |= {id(getattr(datetime, name)): each for name, each in dates.items()}
        clocks = {id(getattr(time, name)): _shifted_function(name, is_shifted) for name in _CLOCKS}
        with ExitStack() as undo:
            for code, own in self._globals.items():
                reads_date = any(name in code.co_names for name in _DATE_NAMES)
                shifted = calendars | clocks if reads_date else clocks
                for space in own, vars(time):
                    for name in code.co_names:
                        if id(space.get(name)) in shifted:
                            undo.callback(space.__setitem__, name, space[name])
                            space[name] = shifted[id(space[name])]
            yield


def _shifted_function(name: str, is_shifted: Callable[[], bool]) -> object:
    real = getattr(time, name)
    return lambda *given: _CLOCKS[name](real, *given) if is_shifted() else real(*given)


def _shifted_class(name: str, is_shifted: Callable[[], bool]) -> type:
    """Return a stand-in for a class of `datetime`, which creates and accepts real instances."""
    real = getattr(datetime, name)

    class StandIn(type):
        def __call__(cls, *given: Any, **named: Any) -> Any:
            return real(*given, **named)

        def __instancecheck__(cls, value: object) -> bool:
            return isinstance(value, real)

        def __getattr__(cls, attribute: str) -> Any:
            found = getattr(real, attribute)
            if attribute in _DATE_NAMES and is_shifted():
                return lambda *given, **named: found(*given, **named) + _SHIFT
            return found

    return StandIn(name, (), {})
