"""Checks that the code in this process is fit for the name that its files have.

The name promises that the same files apply the same commands, and that a snapshot has the state. A
late import, an early edit and a stub of `snapshot` would each break that promise.
"""

import ast
import builtins
import dis
import gc
import inspect
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.machinery import SourceFileLoader
from itertools import pairwise
from types import FunctionType, ModuleType

from raft.engine.releases.code_files import Module, is_standard_file
from raft.engine.releases.code_scopes import Scope, Statement
from raft.engine.releases.code_slice import Slice
from raft.interfaces import FSM
from raft.runtime import THREADS
from raft.util.bytecode import describe_code, nested_code
from raft.util.imports import OWN_PACKAGES, is_being_imported

_IMPORTED_AT = THREADS.wall_time_ns()  # which is close to the start of the process
_MAX_SEARCH_DEPTH = 5  # from a class to its dict, a decorator, its dict, and the function
_MAX_SEARCHED_OBJECTS = 100_000
_CONSTANT_LOADS = ("LOAD_CONST", "LOAD_COMMON_CONSTANT", "LOAD_SMALL_INT")


def is_library_code(module_name: str) -> bool:
    """Return True for a loaded module of this library or of the standard library."""
    package = module_name.partition(".")[0]
    file = getattr(sys.modules.get(package), "__file__", None) or ""
    return package in OWN_PACKAGES or is_standard_file(package, file)


# ---- stubs ----


def find_stub(layers: list[FSM]) -> str:
    """Return the name of a `snapshot` or `restore` method that cannot carry the state, or ""."""
    for layer in layers:
        for name in () if is_library_code(type(layer).__module__) else ("snapshot", "restore"):
            method = inspect.unwrap(getattr(getattr(layer, name), "__func__", print))
            if isinstance(method, FunctionType) and _is_stub(method, name, type(layer)):
                return f"{type(layer).__name__}.{name}"
    return ""


def _is_stub(method: FunctionType, name: str, owner: type) -> bool:
    code = method.__code__
    steps = [each for inner in nested_code(code) for each in dis.get_instructions(inner)]
    variables = set[str]()
    for each in steps:
        if each.opcode in dis.haslocal or each.opcode in dis.hasfree:
            variables.update(each.argrepr.split(", "))
    results = [
        before.argrepr if before.opname in _CONSTANT_LOADS and not each.is_jump_target else None
        for before, each in pairwise(dis.get_instructions(code))
        if each.opname == "RETURN_VALUE"
    ]
    is_constant = None not in results and len({*results} - {"None"}) <= 1
    if not results or (name == "snapshot" and is_constant):  # without results, it always raises
        return True
    if name == "restore" and code.co_argcount == 2 and code.co_varnames[1] not in variables:
        return True
    # Otherwise it is a stub if it has no way to the state.
    names = {each.argval for each in steps if each.opname in ("LOAD_GLOBAL", "STORE_GLOBAL")}
    values = [method.__globals__.get(each, vars(builtins).get(each)) for each in names]
    has_variables = code.co_freevars or not variables.isdisjoint(code.co_varnames[:1])
    return not has_variables and not any(_may_hold_state(each, owner) for each in values)


def _may_hold_state(value: object, owner: type) -> bool:
    if isinstance(value, type):
        return value in owner.__mro__
    if isinstance(value, ModuleType):
        return not is_library_code(value.__name__)
    if inspect.isfunction(value) or inspect.isbuiltin(value):
        return not is_library_code(value.__module__ or "builtins")
    return type(value).__module__ != "logging"


# ---- imports that would run later ----


def load_deferred_imports(code: Slice, settings: str) -> set[str]:
    """Import the modules and packages that counted code imports lazily or inside a function.

    Return the names of those that this host's installation cannot import. That is no error, because
    the import may be optional. A module is left alone if it may need one that is still being
    imported, or would run the script a second time.
    """
    failed = set[str]()
    pending = [each for each in code.counted if _is_deferred(each, code)]
    wanted = [each for each in code.modules.values() if each.name == settings]
    wanted += code.loaded_by_text
    while True:
        for module in wanted:
            is_due = module.name not in sys.modules and not _needs_running_module(module, code)
            if is_due and _import_fails(module, code):
                failed.add(module.name)
        ready = [each for each in pending if code.modules[each.scope.module].name in sys.modules]
        if not ready:
            return failed
        pending = [each for each in pending if each not in ready]
        wanted = [module for each in ready for module in code.imported_by(each)]
        sources = [code.project.find(each.source[0]) for each in ready if each.source]
        wanted += [i for i in sources if i and i.is_library and i.name not in OWN_PACKAGES]


def _import_fails(module: Module, code: Slice) -> bool:
    """Import a module, and return True if something outside the project is missing for that.

    Any other failure may depend on how far the program has come, as in a recovery script.
    """
    with suppress(Exception, SystemExit):  # an import runs the user's code
        try:
            import_module(module.name)
        except ImportError as error:
            return not (error.name and code.project.find_own([error.name]))
    return False


def _is_deferred(statement: Statement, code: Slice) -> bool:
    if statement.source is None:
        return False
    if statement.scope.parent is None:
        return bool(getattr(statement.node, "is_lazy", False)) and not statement.conditions
    # Of the functions that only set the machine up, the program has run all that it wants.
    return any(each is not statement.node for each in code.counted[statement])


def _needs_running_module(start: Module, code: Slice) -> bool:
    modules = [start]
    for module in modules:  # grows during the loop
        if module.name == "__main__" or is_being_imported(module.name):
            return True
        if module.name not in sys.modules:
            modules += set(code.project.find_own(module.scan()[0])) - set(modules)
    return False


# ---- files that were edited after their import ----


def describe_stale_code(code: Slice, scope: Scope) -> str:
    """Describe the counted functions and constants that differ between a module and its file.

    The result is "" unless the file has changed while this process was running. Otherwise it makes
    the name differ from that of the file, whose commands this process must not apply.
    """
    module = code.modules[scope]
    loaded = sys.modules.get(module.name)
    if loaded is None or type(module.loader) is not SourceFileLoader or not _is_recent(module.file):
        return ""  # another loader may rewrite the code
    try:
        compiled = compile(module.text or "", module.file, "exec", dont_inherit=True)
    except SyntaxError:
        return ""
    stale, values = list[str](), vars(loaded)
    binders = {name: found for name, found in scope.binders.items() if found[0] in code.counted}
    expected = set(map(describe_code, nested_code(compiled)))
    for function in _find_functions([values.get(each) for each in binders]):
        is_counted = function.__code__.co_qualname.partition(".")[0] in binders
        if is_counted and function.__code__.co_filename == compiled.co_filename:
            stale += {describe_code(function.__code__)} - expected
    for name, literal in _find_constants(code, binders):
        if name in values and values[name] != literal:
            stale.append(f"{name} = {values[name]!r}")
    return "".join(sorted(stale))


def _find_constants(
    code: Slice, binders: dict[str, list[Statement]]
) -> Iterator[tuple[str, object]]:
    """Yield the variables that have a literal value, which nothing changes after the import."""
    writes = "".join(
        ast.dump(node)
        for each, nodes in code.counted.items()
        for node in nodes
        if isinstance(node, ast.expr) or (node is each.node and not each.binds)
    )
    for name, (first, *others) in binders.items():
        if others or "*" in binders or not isinstance(first.node, ast.Assign | ast.AnnAssign):
            continue
        with suppress(ValueError, TypeError):
            literal = ast.literal_eval(first.node.value or ast.Pass())
            is_scalar = isinstance(literal, int | float | str | bytes)
            if len(first.binds) == 1 and (not writes or (is_scalar and repr(name) not in writes)):
                yield name, literal


def _is_recent(file: str) -> bool:
    try:
        status = os.stat(file)
    except OSError:
        return False
    return max(status.st_ctime_ns, status.st_mtime_ns) > _IMPORTED_AT


def _find_functions(objects: list[object]) -> Iterator[FunctionType]:
    """Yield the functions that the objects contain, as methods, in tables or behind decorators."""
    seen = {id(each.__dict__) for each in list(sys.modules.values()) if type(each) is ModuleType}
    for _ in range(_MAX_SEARCH_DEPTH):
        objects = list({id(i): i for i in objects if id(i) not in seen}.values())
        seen.update(map(id, objects))
        yield from (each for each in objects if type(each) is FunctionType)
        objects = gc.get_referents(*objects)[:_MAX_SEARCHED_OBJECTS]
