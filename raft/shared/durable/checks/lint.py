"""Examines the syntax of a durable function before it runs, and in `check_replay`.

Remarks are guesses. `check_replay` fails on them, and a worker only logs them when it starts.
`fixed_loops` is a proof, which is made when the function is defined.
"""

import ast
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import CodeType, FunctionType
from typing import Any, cast

from raft.shared.durable.checks.answers import reread_advice
from raft.shared.durable.checks.source import find_nodes, is_api, last_assignment, resolve, spans
from raft.shared.durable.replay.findings import Finding

_WAITS = "sleep", "wait_for", "receive"
# Calls that may be repeated at each wait without changing what the function does.
_LOG_METHODS = "debug", "info", "warning", "error", "exception", "critical", "log"
_HARMLESS_CALLS = *_LOG_METHODS, "print", "print_exc", "capture_exception", "add_note", "close"


def _api_name(node: ast.expr, code: CodeType, names: Mapping[str, Any]) -> str:
    """Return "step", "sleep" and so on if an expression refers to that function, or else ""."""
    match node:
        case ast.Call(func=ast.Attribute(value=owner, attr="using")):
            return _api_name(owner, code, names)
        case ast.Name() if isinstance(value := last_assignment(code, node), ast.Call):
            return _api_name(value, code, names)
    function = resolve(node, names)
    return cast(FunctionType, function).__name__ if is_api(function) else ""


def _api_calls(
    nodes: Iterable[ast.AST], code: CodeType, names: Mapping[str, Any]
) -> list[tuple[str, ast.Call]]:
    calls = (each for node in nodes for each in ast.walk(node) if isinstance(each, ast.Call))
    return [(name, call) for call in calls if (name := _api_name(call.func, code, names))]


# ---- cleanup code that would run at each wait ----


def _effects(
    block: list[ast.stmt], code: CodeType, names: Mapping[str, Any], depth: int = 2
) -> Iterator[ast.Call]:
    """Yield the calls that a block makes for their effect, up to a step, which unwinds it."""
    for statement in block:
        match statement:
            case ast.Expr(value=ast.Call() as call):
                if _api_name(call.func, code, names) or _starts_run(call, names):
                    return
                if not _is_harmless(call, code, names, depth):
                    yield call
            case ast.If(test=test) if "isinstance(" in ast.unparse(test):
                return  # the handler tells errors from other exceptions
            case ast.If() | ast.For() | ast.While() | ast.With() | ast.Try():
                for part in statement.body, getattr(statement, "orelse", []):
                    yield from _effects(part, code, names, depth)


def _starts_run(call: ast.Call, names: Mapping[str, Any]) -> bool:
    """Return True if a call such as `child.start().result()` involves a durable function."""
    return any(hasattr(type(resolve(each, names)), "start_many") for each in ast.walk(call.func))


def _is_paired(call: ast.Call, block: ast.Try, code: CodeType) -> bool:
    """Return True if the call undoes the one before `try`, which each replay repeats as well."""
    before = [n for n in find_nodes(code, ast.Expr, ast.Assign) if n.end_lineno < block.lineno]
    match call.func, before and max(before, key=lambda node: node.lineno).value:
        case ast.Attribute(value=owner), ast.Call(func=ast.Attribute(value=earlier)):
            return ast.unparse(owner) == ast.unparse(earlier)
    return False


def _is_harmless(call: ast.Call, code: CodeType, names: Mapping[str, Any], depth: int) -> bool:
    owner, _, called = ast.unparse(call.func).rpartition(".")
    is_own_data = owner in code.co_varnames and type(names.get(owner, [])) in (list, dict, set)
    if called in _HARMLESS_CALLS or (is_own_data and hasattr(names.get(owner, []), called)):
        return True
    helper = resolve(call.func, names)
    if not depth or type(helper) is not FunctionType:
        return False
    inner, trees = (
        (helper.__code__, helper.__globals__),
        find_nodes(helper.__code__, ast.FunctionDef),
    )
    # Only calls that are statements are judged, so any other statement may hide an effect.
    is_judged = trees and all(isinstance(each, ast.Expr) for each in trees[0].body)
    if not (is_judged or _api_calls(trees, *inner)):
        return False
    return not any(_effects(trees[0].body, *inner, depth - 1))


def cleanup_remarks(
    code: CodeType, names: Mapping[str, Any], has_wait: Callable[[list[Any]], object]
) -> Iterator[Finding]:
    """Yield the cleanup code that acts, and guards statements for which `has_wait` is true."""
    for each in find_nodes(code, ast.Try, ast.TryStar):
        blocks = [("finally", [*each.body, *each.handlers, *each.orelse], each.finalbody)]
        blocks += [
            ("except", each.body, handler.body)
            for handler in each.handlers
            if handler.type is None or "BaseException" in ast.unparse(handler.type)
        ]
        for keyword, guarded, block in blocks:
            calls = (c for c in _effects(block, code, names) if not _is_paired(c, each, code))
            if has_wait(guarded) and (call := next(calls, None)):
                called = ast.unparse(call.func)
                message = (
                    f"this `{keyword}` would call {called} each time that {code.co_name} is"
                    " suspended to wait. Make that call in a step, so that it runs once, at the end"
                )
                yield Finding("cleanup", message, f"{code.co_filename}:{call.lineno}")


def remarks_on(function: FunctionType) -> Iterator[Finding]:
    """Yield the remarks on a function's own body. Without its source, there are none."""
    code, names = function.__code__, function.__globals__

    def has_wait(nodes: list[Any]) -> bool:
        return any(name in _WAITS for name, _ in _api_calls(nodes, code, names))

    yield from cleanup_remarks(code, names, has_wait)
    for name, call in _api_calls(find_nodes(code, ast.While), code, names):
        match call:  # with a timeout, the loop may just be polling
            case ast.Call(args=[ast.Constant(value=str(label))], keywords=[]) if name == "wait_for":
                yield Finding("answer", reread_advice(label), f"{code.co_filename}:{call.lineno}")


# ---- loops that only another answer could end ----

_JUMPS = ast.Break, ast.Continue, ast.Return, ast.Raise, ast.Assert
_PURE_METHODS = "get", "lower", "upper", "strip", "startswith"


def fixed_loops(function: FunctionType) -> dict[tuple[CodeType, int], bool]:
    """Return the calls of `wait_for` in loops whose exits depend only on that call's answer.

    An answer never changes. So if such a loop goes round once, it goes round forever. Each
    call comes with True if the loop only looks into the answer, and so cannot modify it.
    """
    code, names, found = function.__code__, function.__globals__, {}
    loops = find_nodes(code, ast.While, ast.For) if "wait_for" in code.co_names else []
    constants = {n for n in code.co_names if n.isupper() and type(names.get(n)) is str}
    for loop in (each for each in loops if isinstance(each, ast.While)):
        calls = [c for name, c in _api_calls([loop], code, names) if name == "wait_for"]
        around = [each for each in loops if len(calls) == 1 and spans([each], calls[0].lineno)]
        known = constants.copy()
        if around == [loop] and _is_fixed(loop, calls[0], known):
            found[code, calls[0].lineno] = _only_reads(loop, calls[0], known - constants)
    return found


def _only_reads(loop: ast.While, read: ast.Call, variables: set[str]) -> bool:
    uses = [
        (each.lineno, node)
        for node in ast.walk(loop)
        for each in ast.iter_child_nodes(node)
        if isinstance(each, ast.Name) and each.id in variables and isinstance(each.ctx, ast.Load)
    ]
    if all(line >= read.lineno for line, _ in uses):  # then each round begins with a new copy
        jumps = [each.lineno for each in ast.walk(loop) if isinstance(each, _JUMPS)]
        uses = [each for each in uses if each[0] <= max([loop.test.end_lineno or 0, *jumps])]
    return all(
        isinstance(node, ast.Compare)
        or (isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Load))
        or (isinstance(node, ast.Attribute) and node.attr in _PURE_METHODS)
        for _, node in uses
    )


def _is_fixed(loop: ast.While, read: ast.Call, known: set[str]) -> bool:
    """Check the loop's exits, and add to `known` the variables that get only the answer."""
    stored = [
        n.id for n in ast.walk(loop) if isinstance(n, ast.Name) and not isinstance(n.ctx, ast.Load)
    ]

    def is_known(node: ast.AST) -> bool:
        match node:
            case ast.Call(args=[label, *_]) if node is read:
                parts = list(ast.walk(label))
                is_computed = any(
                    isinstance(each, ast.Call | ast.Attribute | ast.Subscript) for each in parts
                )
                return not is_computed and not any(
                    getattr(each, "id", "") in stored for each in parts
                )
            case ast.Call(func=ast.Attribute(value=owner, attr=name), args=args, keywords=[]):
                return name in _PURE_METHODS and all(map(is_known, [owner, *args]))
            case ast.Call() | ast.Attribute():
                return False
            case ast.Name(id=name):
                return name in known
        return all(map(is_known, ast.iter_child_nodes(node)))

    for node in [*ast.walk(loop.test), *loop.body]:
        match node:
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.NamedExpr(target=ast.Name(id=name)):
                if node.value is read and stored.count(name) == 1 and is_known(read):
                    known.add(name)
    conditions = _exit_conditions(loop)
    return conditions is not None and all(map(is_known, conditions))


def _exit_conditions(loop: ast.While) -> list[ast.expr] | None:
    """Return the conditions that decide whether a loop ends.

    Returns None if the loop has no exit, or if a jump is nested in any statement but `if`.
    """
    nodes = list(ast.walk(loop))
    jumps = [each for each in nodes if isinstance(each, _JUMPS)]
    around = [n for n in nodes if n is not loop and any(j in ast.walk(n) for j in jumps)]
    tests = [
        each.test for each in (loop, *around) if isinstance(each, ast.While | ast.If | ast.Assert)
    ]
    has_exit = bool(jumps) or not isinstance(loop.test, ast.Constant)
    is_plain = all(isinstance(each, (ast.If, *_JUMPS)) for each in around)
    return tests if has_exit and is_plain else None
