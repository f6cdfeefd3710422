"""Answers questions about the stack of a durable function. It reads no source text.

A run is suspended by raising an exception, and resumed by executing the function again. So it
matters whether a step is called from cleanup code. The running code objects show that exactly.
"""

import dis
import inspect
import os
import sys
import sysconfig
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import ExitStack
from functools import lru_cache
from types import CodeType, FrameType, FunctionType
from typing import Any

from raft.shared.durable.replay.handlers import handlers_of, returns_a_value

_LIBRARY_PATHS = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
_LIBRARY_FOLDERS = "site-packages", "dist-packages"  # also those of the system and of the user
_MAX_CHAIN = 100  # exceptions followed along `__context__`, which may form a cycle

_executing: list[int] = []  # the process id for each current attempt; a fork inherits the list


def call_user_code[T](call: Callable[[], T]) -> T:
    """Call a durable function. The checks of this module ignore the frames outside this call."""
    pid = os.getpid()
    _executing.append(pid)
    try:
        return call()
    finally:
        _executing.remove(pid)


def executing_code() -> list[tuple[CodeType, dict[str, Any]]]:
    """Return the code and the global variables of the durable function and its current helpers."""
    return [(frame.f_code, frame.f_globals) for frame in user_frames()]


def defined_in_this_execution(classes: Sequence[type]) -> list[type]:
    """Return the classes that a current call of the function or a helper has defined."""
    return [
        cls
        for frame in user_frames()
        for cls in classes
        if cls.__qualname__ == f"{frame.f_code.co_qualname}.<locals>.{cls.__name__}"
        and frame.f_locals.get(cls.__name__) is cls
    ]


def user_frames() -> Iterator[FrameType]:
    """Yield the frames of the durable function and its helpers, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not call_user_code.__code__:
        if not frame.f_globals.get("__name__", "").startswith("raft."):
            yield frame
        frame = frame.f_back


def is_library(path: str) -> bool:
    """Return True for a file of the standard library or of an installed package."""
    return path.startswith(_LIBRARY_PATHS) or any(name in path for name in _LIBRARY_FOLDERS)


def is_called_from(*prefixes: str) -> bool:
    """Return True if any frame of this thread belongs to a module with one of these prefixes."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not frame.f_globals.get("__name__", "").startswith(prefixes):
        frame = frame.f_back
    return frame is not None


def caller_location() -> str:
    """Return the `file:line` of the innermost call in the user's code, or "" if there is none."""
    frame = min(user_frames(), key=lambda each: is_library(each.f_code.co_filename), default=None)
    return "" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def call_site() -> Hashable:
    """Return a value that is equal for two calls only if the same chain of calls led to both."""
    return tuple((id(frame.f_code), frame.f_lasti) for frame in user_frames())


def is_any_run_executing() -> bool:
    """Return True if a thread of this process is inside an attempt of a run."""
    return os.getpid() in _executing


def is_result_discarded() -> bool:
    """Return True if the user's code drops the value of the call that it is making."""
    following = (_next_opcode(frame.f_code, frame.f_lasti) for frame in user_frames())
    return next((name for name in following if name != "RETURN_VALUE"), "") == "POP_TOP"


@lru_cache(maxsize=4096)
def _next_opcode(code: CodeType, offset: int) -> str:
    return next((each.opname for each in dis.get_instructions(code) if each.offset > offset), "")


def may_use_set() -> bool:
    """Return True if the executing code, or a function that it names, makes or names a set."""
    for frame in user_frames():
        values = [*frame.f_locals.values(), *map(frame.f_globals.get, frame.f_code.co_names)]
        helpers = [each for each in values if type(each) is FunctionType]
        codes = [each.__code__ for each in helpers if not str(each.__module__).startswith("raft.")]
        has_set = any(type(each) in (set, frozenset) for each in values)
        if has_set or any(map(_makes_set, [frame.f_code, *codes])):
            return True
    return False


def may_read_try() -> bool:
    """Return True if the executing code may read the parts of `current_run` that vary."""
    names = {name for frame in user_frames() for name in frame.f_code.co_names}
    return "current_run" in names and not names.isdisjoint(("try_number", "is_replaying"))


def _makes_set(code: CodeType) -> bool:
    is_named = not {"set", "frozenset"}.isdisjoint(code.co_names)
    return is_named or dis.opmap["BUILD_SET"] in code.co_code[::2]


def may_catch() -> bool:
    """Return True if an `except` or `with` of the user's code could handle an error from here."""
    return any(
        handler.kind != "finally" or handler.discards
        for frame in user_frames()
        for handler in handlers_of(frame.f_code).guarding(frame.f_lasti)
    )


# ---- steps in cleanup code ----


def is_in_cleanup() -> bool:
    """Return True if the caller was reached from a `finally` block or an `__exit__` method."""
    return any(
        frame.f_code.co_name == "__exit__"
        or frame.f_lineno in handlers_of(frame.f_code).finally_lines
        for frame in user_frames()
    )


def _pending_in_exit_stack(frame: FrameType) -> BaseException | None:
    """Return the error that an `ExitStack` has caught from a callback, and will raise again."""
    if frame.f_code is not ExitStack.__exit__.__code__ or not frame.f_locals.get("pending_raise"):
        return None
    pending: BaseException = frame.f_locals.get("exc", frame.f_locals["exc_details"][1])
    return pending


def _chain_to(error: BaseException, newest: BaseException | None) -> list[BaseException]:
    """Return `newest` and its contexts up to `error`, or nothing if they do not lead there."""
    chain: list[BaseException] = []
    while newest is not None and newest is not error and len(chain) < _MAX_CHAIN:
        chain.append(newest)
        newest = newest.__context__
    return [*chain, error] if newest is error else []


def _places(error: BaseException, frame: FrameType) -> Iterator[int]:
    """Yield the offsets of the instructions of `frame` at which `error` has been raised."""
    entry = error.__traceback__
    while entry is not None:
        if entry.tb_frame is frame:
            yield entry.tb_lasti
        entry = entry.tb_next


def find_passing_error(error: BaseException) -> BaseException | None:
    """Return the exception in flight if the caller is cleanup code that `error` has triggered.

    That exception is `error`, or one that was raised while handling it. Cleanup code is a `finally`
    block or an `__exit__` method. Return None in an `except` block, and after it.
    """
    chain = _chain_to(error, sys.exception())
    in_exit, is_handled = None, False
    for frame in user_frames():
        code, handlers = frame.f_code, handlers_of(frame.f_code)
        # An `__exit__` that can swallow the error is a handler, like `except`. Those of
        # `contextlib` only pass on the decision of other code.
        if code.co_name == "__exit__" and frame.f_globals.get("__name__") != "contextlib":
            is_handled |= returns_a_value(code)
        if not is_handled and _chain_to(error, pending := _pending_in_exit_stack(frame)):
            return pending
        executing = handlers.executing(frame.f_lasti)
        for exception, offset in ((each, at) for each in chain for at in _places(each, frame)):
            entered = [each for each in executing if each in handlers.guarding(offset)]
            if any(each.kind == "finally" and not each.discards for each in entered):
                return exception
            if code.co_flags & inspect.CO_GENERATOR:
                # `contextmanager` has thrown the error into it, so this is `except` in disguise.
                is_handled |= any(each.kind == "except" for each in entered)
            if executing and executing[0].kind == "with" and not is_handled:
                in_exit = exception if in_exit is None else in_exit
    return in_exit
