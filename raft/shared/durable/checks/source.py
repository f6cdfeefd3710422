"""Keeps the source text of the application. No other module of durable functions reads a file.

Files are read when a function is defined, when a worker starts, and when Python imports them later.
Text is used only for the code that it compiles to, so replacing the files changes nothing.
"""

import ast
import inspect
import linecache
import sys
import tokenize
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from importlib.machinery import PathFinder
from types import CodeType, FunctionType, ModuleType
from typing import Any

from raft.shared.durable.replay.frames import is_library

_texts: dict[str, list[str]] = {}  # each version of a file, by its path
_specs: dict[str, object] = {}  # of the modules that were read; a reload replaces the spec
_packages: set[str] = set()  # those that define a durable function, or use `step`


def _read(path: str, module: dict[str, Any] | None = None) -> None:
    try:
        with tokenize.open(path) as file:
            text = file.read()
    except OSError:  # a notebook's cell, or a file in an archive
        text = "".join(linecache.getlines(path, module))
    except SyntaxError, ValueError:  # not text
        return
    if text not in _texts.setdefault(path, []):
        _texts[path].append(text)
        find_nodes.cache_clear()


def read_function(function: Callable[..., Any]) -> FunctionType | None:
    """Read the file that defines a callable, and return the plain function inside its wrappers."""
    inner = inspect.unwrap(function)
    if not inspect.isfunction(inner := getattr(inner, "__func__", inner)):
        return None
    _read(inner.__code__.co_filename, inner.__globals__)
    return inner


def read_application(functions: Iterable[Callable[..., Any]]) -> None:
    """Read the files that may hold the helpers of these durable functions.

    Those are the application's modules, also those that it imports later, and the libraries that
    they name. An installed package counts if it has a function or uses `step`.
    """
    if _ImportObserver not in sys.meta_path:
        sys.meta_path.insert(0, _ImportObserver)
    loaded = [vars(each) for each in sys.modules.copy().values() if type(each) is ModuleType]
    modules = [(str(each.get("__name__")).partition(".")[0], each) for each in loaded]
    _packages.update(str(each.__module__).partition(".")[0] for each in functions)
    _packages.update(package for package, names in modules if is_api(names.get("step")))
    paths = set[object]()
    for package, names in modules:
        path, spec = str(names.get("__file__") or ""), names.get("__spec__")
        if _specs.get(path, ...) is not spec and _is_application(package, path):
            _specs[path], values = spec, list(names.values())
            paths |= {each.__code__.co_filename for each in values if type(each) is FunctionType}
            paths |= {path, *(vars(v).get("__file__") for v in values if type(v) is ModuleType)}
    for each in paths:
        if str(each).endswith(".py"):
            _read(str(each))


def _is_application(package: str, path: str) -> bool:
    is_source = path.endswith(".py") and package != "raft"
    return is_source and (package in _packages or not is_library(path))


class _ImportObserver:
    """Keeps the text of a module that is being imported, and leaves the import to other finders."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, _: object = None, /) -> None:
        spec = PathFinder.find_spec(name, path)
        if spec and spec.origin and _is_application(name.partition(".")[0], spec.origin):
            _read(spec.origin)


def is_api(value: object) -> bool:
    """Return True for `step`, `sleep` and the other calls that a durable function makes."""
    return type(value) is FunctionType and value.__module__ == "raft.shared.durable.steps"


@lru_cache(maxsize=64)
def _compile(path: str, text: str) -> tuple[list[Any], list[CodeType]]:
    try:
        tree = ast.parse(text, path)
        codes = [compile(tree, path, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)]
    except SyntaxError, ValueError, RecursionError:
        return [], []
    for code in codes:  # the list grows meanwhile
        codes += filter(inspect.iscode, code.co_consts)
    return [n for n in ast.walk(tree) if type(n) in (ast.FunctionDef, ast.AsyncFunctionDef)], codes


def _outline(code: CodeType) -> object:
    return code.co_names, set(code.co_positions())


@lru_cache(maxsize=4096)
def find_nodes(code: CodeType, *kinds: type[ast.AST]) -> list[Any]:
    """Return a function's nodes of these kinds, outermost first, or none without its source."""
    for text in _texts.get(code.co_filename, ()):
        functions, codes = _compile(code.co_filename, text)
        twins = [_outline(each) for each in codes if each.co_firstlineno == code.co_firstlineno]
        for each in functions:
            first = [*each.decorator_list, each][0].lineno
            is_here = (each.name, first) == (code.co_name, code.co_firstlineno)
            # pytest rewrites `assert`, so such a function never equals its text.
            if is_here and (_outline(code) in twins or "@pytest_ar" in code.co_names):
                return [node for node in ast.walk(each) if isinstance(node, kinds)]
    return []


def spans(nodes: Sequence[Any], line: int) -> bool:
    """Return True if `line` lies within these consecutive nodes."""
    return bool(nodes) and bool(nodes[0].lineno <= line <= nodes[-1].end_lineno)


def resolve(node: ast.AST, names: Mapping[str, Any]) -> object:
    """Look up a name or dotted name without running any code. Return None if it is unknown."""
    if isinstance(node, ast.Attribute) and (owner := resolve(node.value, names)) is not None:
        if issubclass(type(owner), ModuleType):
            return vars(owner).get(node.attr)
        return inspect.getattr_static(owner, node.attr, None)
    return names.get(node.id) if isinstance(node, ast.Name) else None


@lru_cache(maxsize=4096)
def last_assignment(code: CodeType, name: ast.Name) -> ast.expr | None:
    """Return the value that the function last assigns to a variable above this use of it."""
    assignments = [
        node
        for node in find_nodes(code, ast.Assign, ast.AnnAssign)
        for target in (node.targets if isinstance(node, ast.Assign) else [node.target])
        if node.end_lineno < name.lineno and name.id == ast.unparse(target)
    ]
    return max(assignments, key=lambda node: node.lineno).value if assignments else None
