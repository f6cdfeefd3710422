"""Finds a `finally` that would act each time that a durable function begins to wait.

A wait leaves the function by an exception. So such a block would release a reservation while the
order still waits, and again at the end.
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

# Their `finally` blocks end spans and the like, and nobody can change them.
_LIBRARIES = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})


class _Block(NamedTuple):
    """A `try` with a `finally`."""

    lines: range  # of the code that it guards
    guarded: list[ast.Call]
    cleanups: list[ast.Call]


def check_definition(function: Callable[..., Any]) -> None:
    """Raise if the function's own text has a wait in such a block."""
    inner = inspect.unwrap(function)
    inner = getattr(inner, "__func__", inner)  # of a method
    if inspect.isfunction(inner):
        names = inner.__globals__
        for block in _blocks(inner.__code__):
            if any(_named(call.func, names) in (sleep, wait_for) for call in block.guarded):
                _check(block, inner.__code__, names)


def check_callers(until: CodeType) -> None:
    """Raise if the wait that calls this is in such a block, in any function up to `until`."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and (code := frame.f_code) is not until:
        is_ours = frame.f_globals.get("__name__", "").startswith("raft.")
        if not is_ours and not code.co_filename.startswith(_LIBRARIES):
            for block in _blocks(code):
                if frame.f_lineno in block.lines:
                    _check(block, code, frame.f_globals)
        frame = frame.f_back


def _check(block: _Block, code: CodeType, names: dict[str, Any]) -> None:
    for call in block.cleanups:
        if _named(call.func, names) is not step:
            called = ast.unparse(call.func)
            raise StepError(
                f"line {call.lineno}: this `finally` would call {called} each time that"
                f" {code.co_name} begins to wait. Write step({called}, ...), which runs once at the"
                " end; or use `with` for what is opened each time"
            )


@lru_cache(maxsize=1024)
def _blocks(code: CodeType) -> list[_Block]:
    try:
        lines, first = inspect.getsourcelines(code)
        tree = ast.increment_lineno(ast.parse(textwrap.dedent("".join(lines))), first - 1)
    except (OSError, TypeError, SyntaxError):
        return []  # it has no source
    # A deployment may have replaced the file: only calls count that the running code has, too.
    known = {*code.co_names, *code.co_varnames, *code.co_freevars, *code.co_cellvars}
    return [
        _Block(
            range(node.lineno, node.finalbody[0].lineno),
            list(_calls([*node.body, *node.handlers, *node.orelse])),
            [
                call
                for call in _calls(node.finalbody)
                if ast.unparse(call.func).rpartition(".")[2] in known
            ],
        )
        for node in ast.walk(tree)
        if isinstance(node, ast.Try | ast.TryStar) and node.finalbody
    ]


def _calls(nodes: Any) -> Iterator[ast.Call]:
    """Yield the calls in some code, without those in the arguments of others."""
    for node in nodes:
        if isinstance(node, ast.Call):
            yield node
        else:
            yield from _calls(ast.iter_child_nodes(node))


def _named(node: ast.expr, names: dict[str, Any]) -> object:
    """Return what a name stands for, also one within a module."""
    if isinstance(node, ast.Attribute) and inspect.ismodule(module := _named(node.value, names)):
        return vars(module).get(node.attr)
    return names.get(node.id) if isinstance(node, ast.Name) else None
