"""Finds the loops that visibly go through a set, whose order only another process would change.

A worker stops such a loop if another process began it, and `check_replay` reports it. The syntax
comes from the text that `source` has kept, and the values come from the stack.
"""

import ast
from collections import ChainMap, deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import islice
from traceback import walk_tb
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from raft.shared.durable.checks.source import find_nodes, last_assignment, resolve, spans
from raft.shared.durable.replay.frames import user_frames

SET_LOOP_ADVICE = (
    "this loop goes through a set, which has another order in each process. Loop over sorted(...)"
    " instead"
)
_COMPREHENSIONS = ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp
_LOOPS = ast.For, ast.While, *_COMPREHENSIONS
# These functions and methods return their input's items in an order that depends on the input's.
_ORDER_KEEPING_CALLS = frozenset(
    {"enumerate", "iter", "list", "tuple", "zip", "reversed", "map", "filter", "deque", "dict"}
    | {"fromkeys", "islice", "chain", "batched", "chunked", "tqdm"}
)
_ORDER_KEEPING_METHODS = frozenset(
    {"copy", "union", "difference", "intersection", "symmetric_difference"}
    | {"keys", "values", "items"}
)
# A helper that calls nothing else cannot sort its argument.
_BATCHING_CALLS = _ORDER_KEEPING_CALLS | {"range", "len", "append"}
_COLLECTIONS = set, frozenset, list, tuple, deque, dict


@dataclass(frozen=True, slots=True)
class SetLoop:
    """One execution of a loop whose order depends on the hash seed of the process."""

    frame: FrameType
    location: str  # `file:line`
    node: ast.AST = field(compare=False)
    items: list[Any] = field(compare=False)  # the values that may be the loop's current item

    def may_end_early(self) -> bool:
        """Return True if the loop contains `break` or `return`."""
        return _has_exit(self.node)

    def has_raised(self, error: BaseException) -> bool:
        """Return True if `error` has left the function from inside the loop."""
        places = walk_tb(error.__traceback__)
        return any(frame is self.frame and spans([self.node], line) for frame, line in places)


def find_set_loops() -> Iterator[SetLoop]:
    """Yield the loops around the caller that go through a set, innermost function first.

    Sets from the log have a fixed order, and so have sets of numbers. The order is also irrelevant
    if the function never reads the loop's variable.
    """
    frames: list[FrameType] = []  # of one function, and of the comprehensions in it
    for frame in user_frames():
        frames.append(frame)
        if not (code := frame.f_code).co_name.isidentifier():
            continue
        for node in find_nodes(code, *_LOOPS):
            if _is_executing(node, frames):
                names = ChainMap(*(dict(each.f_locals) for each in frames), frame.f_globals)
                for items in _items_from_sets(node, code, names):
                    yield SetLoop(frame, f"{code.co_filename}:{node.lineno}", node, items)
        frames = []


def _is_executing(loop: Any, frames: list[FrameType]) -> bool:
    if not spans(loop.body if isinstance(loop, ast.For) else [loop], frames[-1].f_lineno):
        return False
    # A comprehension may share the line and yet be over, as in `step(f, sorted(x for x in s))`.
    return not isinstance(loop, _COMPREHENSIONS) or any(
        _is_part_of(loop, each.f_code, each.f_lasti) for each in frames
    )


@lru_cache(maxsize=4096)
def _is_part_of(node: Any, code: CodeType, offset: int) -> bool:
    line, _, column, _ = next(islice(code.co_positions(), offset // 2, None))
    start, end = (node.lineno, node.col_offset), (node.end_lineno, node.end_col_offset)
    return column is None or start <= (line, column) < end


def _items_from_sets(node: Any, code: CodeType, names: Mapping[str, Any]) -> Iterator[list[Any]]:
    """For each set that a loop goes through, yield the values that may be its current item."""

    def values_of(target: ast.AST) -> list[Any]:
        values = map(names.get, _used_variables(code, target))
        return [each for each in values if not _is_numeric(each)]

    for loop in [node] if isinstance(node, ast.For) else getattr(node, "generators", ()):
        if (items := values_of(loop.target)) and _has_set_order(loop.iter, code, names):
            yield items
    for owner, is_removed in _positional_reads(node):
        value: Any = resolve(owner, names)
        if type(value) not in (set, list, tuple, deque) or _is_numeric(value):
            continue
        has_choice = len(value) + is_removed > 1
        if has_choice and (type(value) is set or _has_set_order(owner, code, names)):
            yield [*values_of(node), *value]


@lru_cache(maxsize=4096)
def _has_exit(node: ast.AST) -> bool:
    """Return True if a node contains `break` or `return`, outside the functions that it defines."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return False
    is_exit = isinstance(node, ast.Break | ast.Return)
    return is_exit or any(map(_has_exit, ast.iter_child_nodes(node)))


@lru_cache(maxsize=4096)
def _positional_reads(loop: ast.AST) -> list[tuple[ast.expr, bool]]:
    """Return the collections from which a loop takes items by position, as in `todo.pop()`.

    Each comes with True if that removes the item. The reads of an inner loop belong to that loop.
    """
    reads, nodes = [], list(ast.iter_child_nodes(loop))
    for node in nodes:  # the list grows meanwhile
        match node:
            case ast.Call(func=ast.Attribute(value=owner, attr="pop" | "popleft")):
                reads.append((owner, True))
            case ast.Call(func=ast.Name(id="next"), args=[ast.Call(args=[owner]), *_]):
                reads.append((owner, False))
            case ast.Subscript(value=owner, slice=index):
                # A constant index gives another item each time only if the loop shortens the list.
                is_variable = any(isinstance(each, ast.Name) for each in ast.walk(index))
                if is_variable or isinstance(loop, ast.While):
                    reads.append((owner, False))
        if not isinstance(node, ast.For | ast.While):
            nodes += ast.iter_child_nodes(node)
    return reads


def _is_numeric(value: Any) -> bool:
    """Return True for None, a number, or a collection of these. No hash seed affects them."""
    members = value if type(value) in _COLLECTIONS else [value]
    return all(issubclass(type(each), int | float | None) for each in members)


@lru_cache(maxsize=4096)
def _used_variables(code: CodeType, target: ast.AST) -> list[str]:
    """Return the variables that `target` assigns, and that the function reads anywhere."""
    read = {node.id for node in find_nodes(code, ast.Name) if isinstance(node.ctx, ast.Load)}
    variables = (node for node in ast.walk(target) if isinstance(node, ast.Name))
    return [each.id for each in variables if isinstance(each.ctx, ast.Store) and each.id in read]


@lru_cache(maxsize=4096)
def _is_sorted_in_place(code: CodeType, variable: str) -> bool:
    is_heap = "heapify" in code.co_names
    return is_heap or f"{variable}.sort" in map(ast.unparse, find_nodes(code, ast.Attribute))


def _has_set_order(
    node: ast.expr, code: CodeType, names: Mapping[str, Any], *, follows_helpers: bool = True
) -> bool:
    """Return True if an expression is a built-in set, or a collection in the order of one."""

    def check(each: ast.expr) -> bool:
        return _has_set_order(each, code, names, follows_helpers=follows_helpers)

    match node:
        case ast.Call(func=ast.Name(id="set" | "frozenset"), args=[argument]):
            members = resolve(argument, names)
            return not (type(members) in _COLLECTIONS and members and _is_numeric(members))
        case ast.Set() | ast.SetComp() | ast.Call(func=ast.Name(id="set" | "frozenset")):
            return True
        case ast.BinOp(left=left, right=right):
            return all(
                check(each) or ast.unparse(each).endswith(".keys()") for each in (left, right)
            )
        case ast.Call(func=function) if follows_helpers and _returns_set(resolve(function, names)):
            return True
    value: Any = resolve(node, names)
    if type(value) not in _COLLECTIONS:
        return any(map(check, _inputs_in_order(node, names)))
    if type(value) in (set, frozenset, dict) and _is_numeric(value):
        return False
    if isinstance(node, ast.Name) and type(value) not in (set, frozenset):
        is_sorted = _is_sorted_in_place(code, node.id)
        return not is_sorted and (made := last_assignment(code, node)) is not None and check(made)
    return type(value) in (set, frozenset) and len(value) > 1


def _inputs_in_order(node: ast.expr, names: Mapping[str, Any]) -> list[ast.expr]:
    """Return the parts of an expression that determine the order of its items."""
    match node:
        case ast.ListComp() | ast.DictComp() | ast.GeneratorExp():
            return [loop.iter for loop in node.generators]
        case ast.List(elts=items) | ast.Tuple(elts=items):
            return [each.value for each in items if isinstance(each, ast.Starred)]
        case ast.Subscript(value=owner, slice=ast.Slice()):
            return [owner]
        case ast.Call(func=ast.Attribute(value=owner, attr=name)) if name in _ORDER_KEEPING_METHODS:
            return [owner]
        case ast.Call(func=function, args=args) if _keeps_order(function, names):
            return args
    return []


def _keeps_order(function: ast.expr, names: Mapping[str, Any]) -> bool:
    """Return True for a function such as `list`, and for a helper that only makes batches."""
    helper = resolve(function, names)
    name = ast.unparse(function).removeprefix("dict.")
    if isinstance(function, ast.Attribute) and type(resolve(function.value, names)) is ModuleType:
        name = function.attr
    if name in _ORDER_KEEPING_CALLS or type(helper) is not FunctionType:
        return name in _ORDER_KEEPING_CALLS
    code = helper.__code__
    calls = {ast.unparse(each.func).rpartition(".")[2] for each in find_nodes(code, ast.Call)}
    tests = find_nodes(code, ast.In, ast.NotIn)  # the set may only filter another argument
    return bool(calls) and calls <= _BATCHING_CALLS and not tests


def _returns_set(helper: object) -> bool:
    """Return True if each `return` of a function visibly gives a set, or a list of its members."""
    if type(helper) is not FunctionType:
        return False
    code = helper.__code__
    values = [each.value for each in find_nodes(code, ast.Return)]
    return bool(values) and all(
        each is not None and _has_set_order(each, code, {}, follows_helpers=False)
        for each in values
    )
