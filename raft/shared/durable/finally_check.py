"""Detects `finally` blocks that would run each time a durable function waits.

`sleep` and `wait_for` suspend a function by raising an exception. A `finally` block around them
would, for example, release a reservation while the order is still waiting, and release it again at
the end.
"""

from __future__ import annotations

import ast
import inspect
import sys
import sysconfig
import textwrap
from collections.abc import Callable, Iterator
from functools import lru_cache
from types import CodeType, FrameType
from typing import Any, NamedTuple

from raft.shared.durable.results import StepError
from raft.shared.durable.steps import sleep, step, wait_for

# Code in these directories is not checked. Its `finally` blocks do things like closing tracing
# spans, and the user cannot change them.
_LIBRARY_PATHS = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})


class _TryFinally(NamedTuple):
    """The calls in a `try` statement that has a `finally` block."""

    lines: range  # line numbers from `try` up to the body of `finally`
    guarded: list[ast.Call]
    cleanups: list[ast.Call]


def check_definition(function: Callable[..., Any]) -> None:
    """Raise `StepError` if the function's source has a wait guarded by an unsafe `finally`.

    A `finally` block is unsafe if it calls anything other than `step`.
    """
    inner = inspect.unwrap(function)
    inner = getattr(inner, "__func__", inner)  # of a method
    if inspect.isfunction(inner):
        names = inner.__globals__
        for block in _find_try_finally(inner.__code__):
            if any(_resolve_name(call.func, names) in (sleep, wait_for) for call in block.guarded):
                _check_cleanups(block, inner.__code__, names)


def check_callers(until: CodeType) -> None:
    """Raise `StepError` if a caller is inside a `try` whose `finally` calls anything but `step`.

    The call stack is checked up to the frame that executes `until`.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and (code := frame.f_code) is not until:
        is_ours = frame.f_globals.get("__name__", "").startswith("raft.")
        if not is_ours and not code.co_filename.startswith(_LIBRARY_PATHS):
            for block in _find_try_finally(code):
                if frame.f_lineno in block.lines:
                    _check_cleanups(block, code, frame.f_globals)
        frame = frame.f_back


def _check_cleanups(block: _TryFinally, code: CodeType, names: dict[str, Any]) -> None:
    for call in block.cleanups:
        if _resolve_name(call.func, names) is not step:
            called = ast.unparse(call.func)
            raise StepError(
                f"line {call.lineno}: this `finally` would call {called} each time that"
                f" {code.co_name} is suspended to wait. Write step({called}, ...) to call it only"
                " once, at the end. Use `with` for a resource that is reopened after each wait"
            )


@lru_cache(maxsize=1024)
def _find_try_finally(code: CodeType) -> list[_TryFinally]:
    try:
        lines, first = inspect.getsourcelines(code)
        tree = ast.increment_lineno(ast.parse(textwrap.dedent("".join(lines))), first - 1)
    except (OSError, TypeError, SyntaxError):
        return []  # the source code is not available
    # A deployment may have replaced the source file, so ignore calls to names that the running code
    # does not use.
    known = {*code.co_names, *code.co_varnames, *code.co_freevars, *code.co_cellvars}
    return [
        _TryFinally(
            range(node.lineno, node.finalbody[0].lineno),
            list(_outermost_calls([*node.body, *node.handlers, *node.orelse])),
            [
                call
                for call in _outermost_calls(node.finalbody)
                if ast.unparse(call.func).rpartition(".")[2] in known
            ],
        )
        for node in ast.walk(tree)
        if isinstance(node, ast.Try | ast.TryStar) and node.finalbody
    ]


def _outermost_calls(nodes: Any) -> Iterator[ast.Call]:
    """Yield the outermost calls in AST nodes, skipping calls nested in another call."""
    for node in nodes:
        if isinstance(node, ast.Call):
            yield node
        else:
            yield from _outermost_calls(ast.iter_child_nodes(node))


def _resolve_name(node: ast.expr, names: dict[str, Any]) -> object:
    """Resolve a global name or `module.attribute` expression. Return None if it is unknown."""
    if isinstance(node, ast.Attribute) and inspect.ismodule(
        module := _resolve_name(node.value, names)
    ):
        return vars(module).get(node.attr)
    return names.get(node.id) if isinstance(node, ast.Name) else None
