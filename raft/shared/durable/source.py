"""Answers questions about the user's code by reading its source text and its stack frames.

A run is suspended by raising an exception, and resumed by executing the function again. Whether
that is faithful depends on where a step or wait is called: in a `finally` block, in a loop over a
set, and so on. No other module of durable functions inspects code. If the source of a function is
not available, every answer is the one that lets the function continue unchecked.
"""

from __future__ import annotations

import ast
import dis
import inspect
import operator
import sys
import sysconfig
import threading
import traceback
from collections import ChainMap, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import takewhile
from traceback import walk_stack, walk_tb
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple, TypeVar

from raft.shared.durable.results import StepError

T = TypeVar("T")

# Cleanup code in these directories is never refused. It does things like closing tracing spans,
# and the user cannot change it.
_LIBRARY_PATHS = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})
_LIBRARY_FOLDERS = "site-packages", "dist-packages"  # also those of the system and of the user
_API_MODULE = "raft.shared.durable.steps"  # imports this module, so its functions are known by name
_WAITS = "sleep", "wait_for", "receive"
_EXIT_AFTER_ERROR = dis.opmap["WITH_EXCEPT_START"]  # calls `__exit__` with an exception
_MAX_CHAIN = 100  # exceptions followed along `__context__`, which may form a cycle

# ---- frames and syntax trees ----


def call_user_code(call: Callable[[], T]) -> T:
    """Call a durable function. The checks of this module ignore the frames outside this call."""
    return call()


def executing_code() -> list[tuple[CodeType, dict[str, Any]]]:
    """Return the code and the global variables of the durable function and its current helpers."""
    return [(frame.f_code, frame.f_globals) for frame in _frames()]


def defined_in_this_execution(classes: Sequence[type]) -> list[type]:
    """Return the classes that a current call of the function or a helper has defined."""
    return [
        cls
        for frame in _frames()
        for cls in classes
        if cls.__qualname__ == f"{frame.f_code.co_qualname}.<locals>.{cls.__name__}"
        and frame.f_locals.get(cls.__name__) is cls
    ]


def _frames() -> Iterator[FrameType]:
    """Yield the frames of the durable function and its helpers, innermost first."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not call_user_code.__code__:
        if not frame.f_globals.get("__name__", "").startswith("raft."):
            yield frame
        frame = frame.f_back


def _is_library(frame: FrameType) -> bool:
    path = frame.f_code.co_filename
    return path.startswith(_LIBRARY_PATHS) or any(name in path for name in _LIBRARY_FOLDERS)


def is_called_from(*prefixes: str) -> bool:
    """Return True if any frame of this thread belongs to a module with one of these prefixes."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not frame.f_globals.get("__name__", "").startswith(prefixes):
        frame = frame.f_back
    return frame is not None


def caller_location() -> str:
    """Return the `file:line` of the innermost call in the user's code, or "" if there is none."""
    frame = min(_frames(), key=_is_library, default=None)
    return "" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def call_site() -> Hashable:
    """Return a value that is equal for two calls only if the same chain of calls led to both."""
    return tuple((id(frame.f_code), frame.f_lasti) for frame in _frames())


@lru_cache(maxsize=1024)
def _parse(code: CodeType) -> ast.FunctionDef | ast.AsyncFunctionDef | None:
    """Return the definition of a function, or None if its source is not available."""
    if not code.co_name.isidentifier():  # a lambda or a comprehension, which has no statements
        return None
    try:
        lines, first = inspect.getsourcelines(code)
        # Dedenting fails if a multi-line string is indented less than the function.
        header = ["if True:\n"] if lines[0][0].isspace() else []
        tree = ast.increment_lineno(ast.parse("".join(header + lines)), first - 1 - len(header))
    except (OSError, TypeError, SyntaxError, IndexError):
        return None
    functions = (n for n in ast.walk(tree) if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef))
    function = next(functions, None)
    return function if function is not None and function.name == code.co_name else None


@lru_cache(maxsize=4096)
def _find(code: CodeType, *kinds: type[ast.AST]) -> list[Any]:
    """Return a function's nodes of the given kinds, outermost first."""
    tree = _parse(code)
    return [node for node in ast.walk(tree) if isinstance(node, kinds)] if tree else []


def _tries(code: CodeType) -> list[ast.Try]:
    return _find(code, ast.Try, ast.TryStar)


def _spans(nodes: Sequence[Any], line: int) -> bool:
    """Return True if `line` lies within these consecutive nodes."""
    return bool(nodes) and bool(nodes[0].lineno <= line <= nodes[-1].end_lineno)


def _guarded(statement: ast.Try) -> list[ast.AST]:
    """Return the parts of a `try` statement after which its `finally` block runs."""
    return [*statement.body, *statement.handlers, *statement.orelse]


def _names(frame: FrameType) -> Mapping[str, Any]:
    return ChainMap(dict(frame.f_locals), frame.f_globals)


def _resolve(node: ast.AST, names: Mapping[str, Any]) -> object:
    """Look up a name or dotted name without running any code. Return None if it is unknown."""
    if isinstance(node, ast.Attribute) and (owner := _resolve(node.value, names)) is not None:
        if issubclass(type(owner), ModuleType):
            return vars(owner).get(node.attr)
        return inspect.getattr_static(owner, node.attr, None)
    return names.get(node.id) if isinstance(node, ast.Name) else None


@lru_cache(maxsize=4096)
def _last_assignment(code: CodeType, name: ast.Name) -> ast.expr | None:
    """Return the value that the function last assigns to a variable above this use of it."""
    assignments = [
        node
        for node in _find(code, ast.Assign, ast.AnnAssign)
        for target in (node.targets if isinstance(node, ast.Assign) else [node.target])
        if node.end_lineno < name.lineno and name.id == ast.unparse(target)
    ]
    return max(assignments, key=lambda node: node.lineno).value if assignments else None


def _api_name(node: ast.expr, code: CodeType, names: Mapping[str, Any]) -> str:
    """Return "step", "sleep" and so on if an expression refers to that function, or else ""."""
    match node:
        case ast.Call(func=ast.Attribute(value=owner, attr="using")):
            return _api_name(owner, code, names)
        case ast.Name() if isinstance(value := _last_assignment(code, node), ast.Call):
            return _api_name(value, code, names)
    function = _resolve(node, names)
    if type(function) is FunctionType and function.__module__ == _API_MODULE:
        return function.__name__
    return ""


def _calls(nodes: Iterable[ast.AST]) -> Iterator[ast.Call]:
    """Yield the outermost calls in AST nodes, skipping calls nested in another call."""
    for node in nodes:
        if isinstance(node, ast.Call):
            yield node
        else:
            yield from _calls(ast.iter_child_nodes(node))


def _is_compiled(call: ast.Call, code: CodeType) -> bool:
    """Return False for a call that the running code lacks, because its file has been replaced."""
    name = ast.unparse(call.func).rpartition(".")[2]
    return name in (*code.co_names, *code.co_varnames, *code.co_freevars, *code.co_cellvars)


# ---- cleanup code that would run at each wait ----


def check_definition(function: Callable[..., Any]) -> None:
    """Raise `StepError` if the function's source has a wait guarded by an unsafe `finally`.

    A `finally` block is unsafe if it calls anything but steps and waits. It would, for example,
    release a reservation while the order is still waiting, and release it again at the end.
    """
    inner = inspect.unwrap(function)
    inner = getattr(inner, "__func__", inner)  # of a method
    if not inspect.isfunction(inner):
        return
    code, names = inner.__code__, inner.__globals__
    for statement in _tries(code):
        has_wait = any(
            _api_name(c.func, code, names) in _WAITS for c in _calls(_guarded(statement))
        )
        if has_wait and (error := _check_finally(statement, code, names)):
            raise error


def find_unsafe_finally() -> StepError | None:
    """Return an error if suspending the run here would trigger an unsafe `finally` block."""
    for frame in _frames():
        for statement in () if _is_library(frame) else _tries(frame.f_code):
            is_inside = statement.finalbody and _spans(_guarded(statement), frame.f_lineno)
            if is_inside and (error := _check_finally(statement, frame.f_code, _names(frame))):
                return error
    return None


def _check_finally(
    statement: ast.Try, code: CodeType, names: Mapping[str, Any]
) -> StepError | None:
    for call in _calls(statement.finalbody):
        if _is_compiled(call, code) and not _api_name(call.func, code, names):
            return StepError(_cleanup_advice("finally", call, code))
    return None


def _cleanup_advice(keyword: str, call: ast.Call, code: CodeType) -> str:
    called = ast.unparse(call.func)
    # A step cannot return the run that `start` gives.
    target = f"a function that calls {called}" if called.endswith(".start") else called
    return (
        f"line {call.lineno}: this `{keyword}` would call {called} each time that"
        f" {code.co_name} is suspended to wait. Write step({target}, ...) to call it only"
        " once, at the end. Use `with` for a resource that is reopened after each wait"
    )


# Calls that may be repeated at each wait without changing what the function does.
_LOG_METHODS = "debug", "info", "warning", "error", "exception", "critical", "log"
_HARMLESS_CALLS = *_LOG_METHODS, "print", "print_exc", "capture_exception", "add_note", "close"


class CatchAll(NamedTuple):
    """A bare `except`, or one for `BaseException`, that makes a call when a wait unwinds it."""

    frame: FrameType
    lines: range  # from the `except` to the end of that call
    advice: str
    location: str
    is_conditional: bool  # the call is under an `if`

    def is_executing(self) -> bool:
        """Return True if the caller was reached from this handler, no later than by its call."""
        return self.frame.f_lineno in self.lines and self.frame in _frames()


def find_catch_alls() -> list[CatchAll]:
    """Return the handlers that would take the suspension of the run for an error, and act."""
    found = []
    for frame in _frames():
        code = frame.f_code
        for statement in () if _is_library(frame) else _tries(code):
            handler = next(filter(_catches_everything, statement.handlers), None)
            if handler is None or not _spans(statement.body, frame.f_lineno):
                continue
            for call, is_conditional in _effects(handler.body, frame):
                lines = range(handler.lineno, (call.end_lineno or call.lineno) + 1)
                advice = _cleanup_advice("except", call, code) + ", or `except Exception`"
                location = f"{code.co_filename}:{call.lineno}"
                found.append(CatchAll(frame, lines, advice, location, is_conditional))
                break
    return found


def _catches_everything(handler: ast.ExceptHandler) -> bool:
    classes = handler.type.elts if isinstance(handler.type, ast.Tuple) else [handler.type]
    return any(each is None or ast.unparse(each) == "BaseException" for each in classes)


def _effects(
    block: list[ast.stmt], frame: FrameType, is_conditional: bool = False
) -> Iterator[tuple[ast.Call, bool]]:
    """Yield the calls that a block makes for their effect, and whether each is conditional."""
    for statement in block:
        match statement:
            case ast.Expr(value=ast.Call() as call) if not _is_harmless(call, frame):
                yield call, is_conditional
            case ast.Try(body=body) | ast.With(body=body):
                yield from _effects(body, frame, is_conditional)
            case ast.For(body=body):
                yield from _effects(body, frame, is_conditional=True)
            case ast.If(test=test) if "isinstance(" in ast.unparse(test):
                return  # the handler tells errors from other exceptions
            case ast.If(body=body, orelse=orelse):
                yield from _effects(body + orelse, frame, is_conditional=True)
                is_conditional = is_conditional or _has_jump(statement)


def _is_harmless(call: ast.Call, frame: FrameType) -> bool:
    code = frame.f_code
    match call.func:
        case ast.Attribute(value=ast.Name(id=name)) if name in code.co_varnames:
            if type(frame.f_locals.get(name)) in (list, dict, set):  # the next replay rebuilds it
                return True
    called = ast.unparse(call.func).rpartition(".")[2]
    return called in _HARMLESS_CALLS or not _is_compiled(call, code)


def _has_jump(statement: ast.AST) -> bool:
    """Return True if a statement contains anything that can leave the block around it."""
    jumps = ast.Break, ast.Continue, ast.Return, ast.Raise, ast.Assert, ast.Yield, ast.YieldFrom
    return any(isinstance(node, jumps) for node in ast.walk(statement))


# ---- steps in cleanup code ----


def is_in_cleanup() -> bool:
    """Return True if the caller was reached from a `finally` block or an `__exit__` method."""
    return any(
        frame.f_code.co_name == "__exit__"
        or any(_spans(each.finalbody, frame.f_lineno) for each in _tries(frame.f_code))
        for frame in _frames()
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


def find_passing_error(error: BaseException) -> BaseException | None:
    """Return the exception in flight if the caller is cleanup code that `error` has triggered.

    That exception is `error`, or one that was raised while handling it. Cleanup code is a `finally`
    block or an `__exit__` method. Return None in an `except` block, and after it.
    """
    chain = _chain_to(error, sys.exception())
    raised_at = [(each, *at) for each in chain for at in walk_tb(each.__traceback__)]
    in_exit, is_handled = None, False
    for frame in _frames():
        code, now = frame.f_code, frame.f_lineno
        # An `__exit__` that can swallow the error is a handler, like `except`. Those of
        # `contextlib` only pass on the decision of other code.
        if code.co_name == "__exit__" and frame.f_globals.get("__name__") != "contextlib":
            is_handled |= _returns_a_value(code)
        if not is_handled and _chain_to(error, pending := _pending_in_exit_stack(frame)):
            return pending
        for exception, line in ((e, line) for e, other, line in raised_at if other is frame):
            for statement in _tries(code):
                if _spans(_guarded(statement), line) and _spans(statement.finalbody, now):
                    jumps = ast.Return, ast.Break, ast.Continue  # these discard the error
                    if not any(isinstance(each, jumps) for each in statement.finalbody):
                        return exception
            if code.co_flags & inspect.CO_GENERATOR:
                # `contextmanager` has thrown the error into it, so this is `except` in disguise.
                handlers = (each.handlers for each in _tries(code) if _spans(each.body, line))
                is_handled |= not _parse(code) or any(_spans(each, now) for each in handlers)
            if code.co_code[frame.f_lasti] == _EXIT_AFTER_ERROR and _parse(code) and not is_handled:
                in_exit = exception if in_exit is None else in_exit
    return in_exit


# ---- steps on other threads ----


def is_any_run_executing() -> bool:
    """Return True if a thread of this process is inside an attempt of a run."""
    stacks = map(walk_stack, sys._current_frames().values())
    return any(frame.f_code is call_user_code.__code__ for stack in stacks for frame, _ in stack)


def find_thread_starter() -> object:
    """Return the attempt whose function has made `step` the target of this thread or its pool.

    That function must pass `step` to a call, and have the thread or pool in a local variable.
    Return None unless exactly one does, or if this thread has user code that may catch an error.
    """
    frames = list(_frames())
    modules = {frame.f_globals.get("__name__") for frame in frames}
    if not modules <= {"threading", "concurrent.futures.thread"}:
        return None
    references = (frame.f_locals.get("executor_reference") for frame in frames)
    pool = next((reference() for reference in references if reference is not None), None)
    runner = threading.current_thread() if pool is None else pool
    found = []
    for top in sys._current_frames().values():
        stack = [frame for frame, _ in walk_stack(top)]
        inside = list(takewhile(lambda each: each.f_code is not call_user_code.__code__, stack))
        if len(inside) + 1 < len(stack) and any(_passes_step(each, runner) for each in inside):
            found.append(stack[len(inside) + 1].f_locals.get("self"))
    return found[0] if len(found) == 1 else None


def _passes_step(frame: FrameType, runner: object) -> bool:
    """Return True if a frame holds the thread or pool `runner`, and passes `step` to a call."""
    code, names = frame.f_code, _names(frame)
    # A pool in a parameter or a closure may serve other runs too.
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    own = {*code.co_varnames, *code.co_cellvars}.difference(parameters)
    values = [names.get(name) for name in own]
    values += [item for value in values if type(value) is list for item in value]
    return any(value is runner for value in values) and any(
        _api_name(argument, code, names) == "step"
        for call in _find(code, ast.Call)
        for argument in (*call.args[:1], *(keyword.value for keyword in call.keywords))
    )


# ---- loops over sets ----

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
    line: int
    may_end_early: bool  # it contains `break` or `return`
    items: list[Any] = field(compare=False)  # the values that may be the loop's current item


def find_set_loops() -> list[SetLoop]:
    """Return the loops around the caller that visibly iterate over a set that the function made.

    Sets from the log have a fixed order, and so have sets of numbers. The order is also irrelevant
    if the function never reads the loop's variable.
    """
    found = []
    inner: dict[str, Any] = {}  # up to Python 3.11, a comprehension has a frame of its own
    for frame in _frames():
        code = frame.f_code
        for node in _find(code, *_LOOPS):
            if _spans(node.body if isinstance(node, ast.For) else [node], frame.f_lineno):
                names = ChainMap({**frame.f_locals, **inner}, frame.f_globals)
                sets = _items_from_sets(node, code, names)
                found += [SetLoop(frame, node.lineno, _has_exit(node), items) for items in sets]
        inner = {} if code.co_name.isidentifier() else {**frame.f_locals, **inner}
    return found


def _items_from_sets(node: Any, code: CodeType, names: Mapping[str, Any]) -> Iterator[list[Any]]:
    """For each set that a loop goes through, yield the values that may be its current item."""

    def values_of(target: ast.AST) -> list[Any]:
        values = map(names.get, _used_variables(code, target))
        return [each for each in values if not _is_numeric(each)]

    for loop in [node] if isinstance(node, ast.For) else getattr(node, "generators", ()):
        if (items := values_of(loop.target)) and _has_set_order(loop.iter, code, names):
            yield items
    for owner, is_removed in _positional_reads(node):
        value: Any = _resolve(owner, names)
        if type(value) not in (set, list, tuple, deque) or _is_numeric(value):
            continue
        has_choice = len(value) + is_removed > 1
        if has_choice and (type(value) is set or _has_set_order(owner, code, names)):
            yield [*values_of(node), *value]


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


def may_use_set() -> bool:
    """Return True if the executing code, or a function that it names, makes or names a set."""
    for frame in _frames():
        values = [*frame.f_locals.values(), *map(frame.f_globals.get, frame.f_code.co_names)]
        helpers = [each for each in values if type(each) is FunctionType]
        codes = [each.__code__ for each in helpers if each.__module__ != _API_MODULE]
        if any(type(each) in (set, frozenset) for each in values) or any(
            {"set", "frozenset"}.intersection(code.co_names) or _find(code, ast.Set, ast.SetComp)
            for code in (frame.f_code, *codes)
        ):
            return True
    return False


def is_any_made_from_set(values: Sequence[object]) -> bool:
    """Return True if a variable holds one of these collections, and visibly has a set's order."""
    ids = set(map(id, values))
    for frame in _frames() if ids else ():
        names = _names(frame)
        variables = [name for name, value in frame.f_locals.items() if id(value) in ids]
        uses = (ast.Name(name, ast.Load(), lineno=frame.f_lineno) for name in variables)
        if any(_has_set_order(each, frame.f_code, names) for each in uses):
            return True
    return False


def was_raised_in(loop: SetLoop, error: BaseException) -> bool:
    """Return True if `error` has left the function from the inside of `loop`."""
    nodes = _find(loop.frame.f_code, *_LOOPS)
    lines = [line for frame, line in traceback.walk_tb(error.__traceback__) if frame is loop.frame]
    return any(node.lineno == loop.line and _spans([node], at) for node in nodes for at in lines)


@lru_cache(maxsize=4096)
def _used_variables(code: CodeType, target: ast.AST) -> list[str]:
    """Return the variables that `target` assigns, and that the function reads anywhere."""
    read = {node.id for node in _find(code, ast.Name) if isinstance(node.ctx, ast.Load)}
    variables = (node for node in ast.walk(target) if isinstance(node, ast.Name))
    return [each.id for each in variables if isinstance(each.ctx, ast.Store) and each.id in read]


@lru_cache(maxsize=4096)
def _has_exit(node: ast.AST) -> bool:
    """Return True if a node contains `break` or `return`, outside the functions that it defines."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return False
    is_exit = isinstance(node, ast.Break | ast.Return)
    return is_exit or any(map(_has_exit, ast.iter_child_nodes(node)))


def is_result_discarded() -> bool:
    """Return True if the user's code drops the value of the call that it is making."""
    following = (_next_opcode(frame.f_code, frame.f_lasti) for frame in _frames())
    return next((name for name in following if name != "RETURN_VALUE"), "") == "POP_TOP"


@lru_cache(maxsize=4096)
def _next_opcode(code: CodeType, offset: int) -> str:
    return next((each.opname for each in dis.get_instructions(code) if each.offset > offset), "")


@lru_cache(maxsize=4096)
def _is_sorted_in_place(code: CodeType, variable: str) -> bool:
    is_heap = "heapify" in code.co_names
    return is_heap or f"{variable}.sort" in map(ast.unparse, _find(code, ast.Attribute))


def set_loop_location() -> str | None:
    """Return the `file:line` of the innermost loop that `find_set_loops` finds, if any."""
    locations = (f"{loop.frame.f_code.co_filename}:{loop.line}" for loop in find_set_loops())
    return next(locations, None)


def _has_set_order(
    node: ast.expr, code: CodeType, names: Mapping[str, Any], *, follows_helpers: bool = True
) -> bool:
    """Return True if an expression is a built-in set, or a collection in the order of one."""

    def check(each: ast.expr) -> bool:
        return _has_set_order(each, code, names, follows_helpers=follows_helpers)

    match node:
        case ast.Call(func=ast.Name(id="set" | "frozenset"), args=[argument]):
            members = _resolve(argument, names)
            return not (type(members) in _COLLECTIONS and members and _is_numeric(members))
        case ast.Set() | ast.SetComp() | ast.Call(func=ast.Name(id="set" | "frozenset")):
            return True
        case ast.BinOp(left=left, right=right):
            return all(
                check(each) or ast.unparse(each).endswith(".keys()") for each in (left, right)
            )
        case ast.Call(func=function) if follows_helpers and _returns_set(_resolve(function, names)):
            return True
    value: Any = _resolve(node, names)
    if type(value) not in _COLLECTIONS:
        return any(map(check, _inputs_in_order(node, names)))
    if type(value) in (set, frozenset, dict) and _is_numeric(value):
        return False
    if isinstance(node, ast.Name) and type(value) not in (set, frozenset):
        is_sorted = _is_sorted_in_place(code, node.id)
        return not is_sorted and (made := _last_assignment(code, node)) is not None and check(made)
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
    helper = _resolve(function, names)
    name = ast.unparse(function).removeprefix("dict.")
    if isinstance(function, ast.Attribute) and type(_resolve(function.value, names)) is ModuleType:
        name = function.attr
    if name in _ORDER_KEEPING_CALLS or type(helper) is not FunctionType:
        return name in _ORDER_KEEPING_CALLS
    calls = {ast.unparse(each.func).rpartition(".")[2] for each in _find(helper.__code__, ast.Call)}
    tests = _find(helper.__code__, ast.In, ast.NotIn)  # the set may only filter another argument
    return bool(calls) and calls <= _BATCHING_CALLS and not tests


def _returns_set(helper: object) -> bool:
    """Return True if each `return` of a function visibly gives a set, or a list of its members."""
    if type(helper) is not FunctionType:
        return False
    code = helper.__code__
    values = [each.value for each in _find(code, ast.Return)]
    return bool(values) and all(
        each is not None and _has_set_order(each, code, {}, follows_helpers=False)
        for each in values
    )


# ---- loops that reread an answer ----


def is_in_endless_loop(name: str, answer: object, *, is_spinning: bool) -> bool:
    """Return True if a loop around the caller provably never ends, given `wait_for(name)`.

    A loop without any exit may be meant to run until it is cancelled. It counts only if it
    `is_spinning`, which means that it has gone round without waiting for anything.
    """
    frames = list(_frames())
    for depth, frame in enumerate(frames):
        loops = [
            loop
            for loop in _find(frame.f_code, ast.While)
            if _spans([loop.test, *loop.body], frame.f_lineno)
        ]
        if not loops:
            continue
        loop = loops[-1]
        places = [(frame, loop.lineno), *((each, each.f_lineno) for each in frames[depth + 1 :])]
        has_exit = not isinstance(loop.test, ast.Constant) or _has_jump(loop)
        if any(_may_catch(*place) for place in places) or not (has_exit or is_spinning):
            return False
        return _Evaluator(frame, frames[:depth], name, answer).never_ends(loop)
    return False


def _may_catch(frame: FrameType, line: int) -> bool:
    """Return True if an exception at this line might be handled, and so end a loop on purpose."""
    code, names = frame.f_code, _names(frame)
    if code.co_name.isidentifier() and _parse(code) is None:
        return True
    blocks = (each for each in _find(code, ast.With) if _spans(each.body, line))
    return any(_spans(_guarded(each), line) and _may_swallow(each) for each in _tries(code)) or any(
        _manager_may_swallow(item.context_expr, names) for each in blocks for item in each.items
    )


def _may_swallow(statement: ast.Try) -> bool:
    """Return False if every exception in a `try` statement also leaves it."""
    nodes = (
        node for part in (*statement.handlers, *statement.finalbody) for node in ast.walk(part)
    )
    return any(isinstance(node, ast.Return | ast.Break | ast.Continue) for node in nodes) or any(
        not isinstance(handler.body[-1], ast.Raise) for handler in statement.handlers
    )


def _manager_may_swallow(node: ast.expr, names: Mapping[str, Any]) -> bool:
    """Return False if the source of a context manager shows that it lets all exceptions pass."""
    made_by = (
        _resolve(node.func, names) if isinstance(node, ast.Call) else type(_resolve(node, names))
    )
    if type(made_by) is FunctionType and made_by.__globals__.get("__name__") == "contextlib":
        code = getattr(vars(made_by).get("__wrapped__"), "__code__", None)  # of `@contextmanager`
        if code is None or _parse(code) is None or _find(code, ast.With):
            return True
        return any(map(_may_swallow, _tries(code)))
    is_class = issubclass(type(made_by), type)
    method = inspect.getattr_static(made_by, "__exit__", None) if is_class else None
    if type(method) is not FunctionType or _parse(method.__code__) is None:
        return True
    return _returns_a_value(method.__code__)


def _returns_a_value(code: CodeType) -> bool:
    """Return True if the source of a function shows that it may return something true."""
    returns = map(ast.unparse, _find(code, ast.Return))
    return any(each not in ("return", "return None", "return False") for each in returns)


_COMPARISONS: dict[type[ast.cmpop], Callable[[Any, Any], Any]] = {
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.Is: operator.is_,
    ast.IsNot: operator.is_not,
    ast.In: lambda item, items: item in items,
    ast.NotIn: lambda item, items: item not in items,
}
_PURE_METHODS = "get", "lower", "upper", "strip", "startswith"
_IMMUTABLE = str, bytes, int, float, bool, type(None)
_UNKNOWN = LookupError, TypeError, AttributeError  # raised by an expression without a known value


class _Evaluator:
    """Follows a loop with the values that are the same in each iteration. Runs no user code.

    Those values are constants, one answer, and variables that depend only on them. Everything else
    is unknown, and a jump under an unknown condition may end the loop.
    """

    def __init__(self, frame: FrameType, helpers: list[FrameType], name: str, answer: object):
        self._code, self._names = frame.f_code, _names(frame)
        self._helpers = helpers  # the frames between `frame` and the call of `wait_for`
        self._name, self._answer = name, answer
        # Other functions can change any other variable.
        self._locals = set(self._code.co_varnames) - set(self._code.co_cellvars)
        self._known: dict[str, Any] = {
            name: value
            for name, value in frame.f_globals.items()
            if name.isupper() and type(value) is str and name not in self._locals
        }

    def never_ends(self, loop: ast.While) -> bool:
        """Return True if the current iteration and all later ones provably reach no exit."""
        for name in self._locals:
            if type(self._names.get(name, ...)) in _IMMUTABLE:
                self._known[name] = self._names[name]
        self._forget(loop)
        # The test may depend on the previous iteration. It has already passed for the current one.
        if self._test(loop.test) is False or self._run(loop.body) == "exit":
            return False
        before = dict(self._known)
        if not self._test(loop.test) or self._run(loop.body) == "exit":
            return False
        return all(self._known.get(name, ...) == value for name, value in before.items())

    def _run(self, block: list[ast.stmt]) -> str:
        """Follow a block. Return "exit" if it may leave the loop, "continue", or "" at its end."""
        for statement in block:
            match statement:
                case ast.Continue():
                    return "continue"
                case ast.If(test=test) if (is_true := self._test(test)) is not None:
                    if outcome := self._run(statement.body if is_true else statement.orelse):
                        return outcome
                case ast.Assign(targets=[ast.Name() as target], value=value) if not _has_jump(
                    value
                ):
                    self._test(ast.NamedExpr(target, value))
                case _ if _has_jump(statement):
                    return "exit"
                case _:
                    self._forget(statement)
        return ""

    def _test(self, node: ast.expr) -> bool | None:
        """Return the truth of an expression, or None if it is unknown."""
        try:
            return bool(self._value(node))
        except _UNKNOWN:
            self._forget(node)
            return None

    def _forget(self, code: ast.AST) -> None:
        """Forget the values that this code may replace or modify."""
        mutable = {name for name, value in self._known.items() if type(value) not in _IMMUTABLE}
        for node in ast.walk(code):
            if not isinstance(
                node, ast.Name
            ):  # `except`, `case`, `def` and `import` bind names too
                lost = {getattr(node, each, "") for each in ("name", "asname", "rest")}
            elif node.id in mutable:
                lost = mutable  # they may be parts of the same object
            else:
                lost = set() if isinstance(node.ctx, ast.Load) else {node.id}
            for name in lost:
                self._known.pop(name, None)

    def _value(self, node: ast.expr) -> Any:
        match node:
            case ast.Constant(value=value):
                return value
            case ast.Name(id=name):
                return self._known[name]
            case ast.NamedExpr(target=ast.Name(id=name), value=value) if name in self._locals:
                self._known[name] = self._value(value)
                return self._known[name]
            case ast.Tuple(elts=items) | ast.List(elts=items) | ast.Set(elts=items):
                kind = {ast.Tuple: tuple, ast.List: list, ast.Set: set}[type(node)]
                return kind(map(self._value, items))
            case ast.JoinedStr(values=parts):
                return "".join(map(self._value, parts))
            case ast.FormattedValue(value=value, conversion=-1, format_spec=None):
                return format(self._value(value))
            case ast.Subscript(value=owner, slice=key):
                return self._value(owner)[self._value(key)]
            case ast.UnaryOp(op=ast.Not(), operand=operand):
                return not self._value(operand)
            case ast.Compare(left=left, ops=[comparison], comparators=[right]):
                return _COMPARISONS[type(comparison)](self._value(left), self._value(right))
            case ast.BoolOp(op=kind, values=operands):
                for operand in operands:
                    if bool(result := self._value(operand)) == isinstance(kind, ast.Or):
                        break
                return result
            case ast.Call():
                return self._call(node)
        raise LookupError

    def _call(self, call: ast.Call) -> Any:
        if isinstance(call.func, ast.Attribute) and call.func.attr in _PURE_METHODS:
            method = getattr(self._value(call.func.value), call.func.attr)
            return method(*map(self._value, call.args))
        if _api_name(call.func, self._code, self._names) == "wait_for":
            if self._value(call.args[0]) == self._name:
                return self._answer
            raise LookupError
        self._forget(call)
        function = _resolve(call.func, self._names)
        code = function.__code__ if type(function) is FunctionType else None
        if self._helpers and code is self._helpers[-1].f_code and (helper := _parse(code)):
            inner = _Evaluator(self._helpers[-1], self._helpers[:-1], self._name, self._answer)
            match helper.body:
                case [*before, ast.Return(value=ast.expr() as value)] if not inner._run(before):
                    return inner._value(value)
        raise LookupError
