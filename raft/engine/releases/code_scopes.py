"""Splits a source file into scopes and statements, for `code_slice.py` to select from.

Comments, docstrings and layout are lost on the way. The results are cached, and never change.
"""

import ast
import copy
import re
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import lru_cache

from raft.engine.releases.code_files import absolute_name

type DottedName = tuple[str, ...]
type Variable = tuple[object, str]  # a scope and a name; None stands for all classes

_BLOCKS = ("body", "handlers", "orelse", "finalbody", "cases")
_IMMUTABLE_TYPES = (
    *("Decimal", "Path", "Struct", "TypeVar", "bool", "compile", "date", "datetime", "float"),
    *("frozenset", "getenv", "int", "len", "str", "timedelta"),
)
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


@dataclass(eq=False)
class Statement:
    """A simple statement, one name of an import, a list of parameters, or the head of a block."""

    node: ast.AST
    scope: Scope
    place: str  # the definitions and blocks around it
    conditions: list[Statement]  # those that decide whether it runs
    body: Scope | None = None  # of a definition
    binds: list[Variable] = field(default_factory=list)
    source: tuple[str, DottedName] | None = None  # the module and attribute that an import binds


@dataclass(eq=False)
class Scope:
    """A module, a class or a function."""

    parent: Scope | None = None
    name: str = ""
    is_class: bool = False
    has_receiver: bool = False  # True if its first parameter is `self` or `cls`
    parameters: list[str] = field(default_factory=list)
    positional: int = 0  # the number of parameters that have a position
    statements: list[Statement] = field(default_factory=list)  # including those of inner scopes
    binders: dict[str, list[Statement]] = field(default_factory=dict)
    exits: list[Statement] = field(default_factory=list)
    declared: dict[str, bool] = field(default_factory=dict)  # True if global, False if nonlocal

    @property
    def module(self) -> Scope:
        return self.parent.module if self.parent else self

    @property
    def variable(self) -> Variable:
        """The variable that the definition of this class or function binds."""
        assert self.parent is not None
        return self.parent.target(self.name)

    def owner(self, name: str) -> Scope:
        """Return the function or module whose variable is meant by a name in this scope."""
        if self.parent is None or self.declared.get(name):
            return self.module
        return self if name in self.binders and not self.is_class else self.parent.owner(name)

    def target(self, name: str) -> Variable:
        """Return the variable that an assignment in this scope binds."""
        is_attribute = self.is_class and name not in self.declared
        return (None if is_attribute else self.owner(name)), name

    def _add(self, statement: Statement, names: list[str]) -> Statement:
        for name in names:
            owner = self.owner(name) if name in self.declared else self
            owner.binders.setdefault(name, []).append(statement)
            statement.binds.append(self.target(name))
        scope: Scope | None = self
        while scope is not None:
            scope.statements.append(statement)
            scope = scope.parent
        return statement


@lru_cache(16)  # the tests of one file often have many machines
def parse(text: str, package: str, file: str) -> Scope:
    """Return the scope of a module. Raise `SyntaxError` or `ValueError` for a bad text."""
    with warnings.catch_warnings(action="ignore", category=SyntaxWarning):  # the import has warned
        tree = ast.parse(text, file)
    scope = Scope()
    for node in tree.body:
        _split(node, scope, package, "", [])
    return scope


def _split(node: ast.AST, scope: Scope, package: str, place: str, around: list[Statement]) -> None:
    match node:
        case ast.Pass() | ast.Expr(ast.Constant()):
            return
        case ast.Global(names) | ast.Nonlocal(names):
            scope.declared |= dict.fromkeys(names, isinstance(node, ast.Global))
        case ast.Import(aliases) | ast.ImportFrom(_, aliases):
            for alias in aliases:
                name, source = _imported(node, alias, package)
                single = copy.replace(node, names=[alias])
                scope._add(Statement(single, scope, place, around, source=source), [name])
            return
    blocks = {name: getattr(node, name) for name in _BLOCKS if hasattr(node, name)}
    head = copy.replace(node, **{name: [] for name in blocks}) if blocks else node
    statement = scope._add(Statement(head, scope, place, around), list(_bound_names(head)))
    if isinstance(node, ast.Return | ast.Break | ast.Continue):
        scope.exits.append(statement)
    if isinstance(node, _DEFINITIONS):
        place = f"{place}/{node.name}"
        statement.body = _enter(node, scope, place)
        for each in node.body:
            _split(each, statement.body, package, place, [])
        return
    first = len(scope.statements) - 1
    for name, block in blocks.items():
        for each in block:
            # An exception or a match in an earlier statement skips this one.
            is_sequence = bool(blocks.get("handlers") or blocks.get("cases"))
            conditions = scope.statements[first:] if is_sequence else [statement]
            _split(each, scope, package, f"{place}.{name}", conditions)


def _enter(
    node: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef, parent: Scope, place: str
) -> Scope:
    scope = Scope(parent, node.name, isinstance(node, ast.ClassDef))
    if not isinstance(node, ast.ClassDef):
        listed = node.args
        ordered = [*listed.posonlyargs, *listed.args]
        others = [listed.vararg, *listed.kwonlyargs, listed.kwarg]
        scope.parameters = [each.arg for each in (*ordered, *others) if each]
        scope.positional = len(ordered)
        is_static = ("staticmethod",) in map(dotted_name, node.decorator_list)
        scope.has_receiver = parent.is_class and bool(ordered) and not is_static
        scope._add(Statement(listed, scope, place, []), scope.parameters)
    return scope


def _imported(node: ast.AST, alias: ast.alias, package: str) -> tuple[str, tuple[str, DottedName]]:
    """Return the name that an import binds, and the module and attribute that it refers to."""
    if isinstance(node, ast.ImportFrom):
        module = absolute_name("." * node.level + (node.module or ""), package)
        return alias.asname or alias.name, (module, () if alias.name == "*" else (alias.name,))
    top = alias.name.partition(".")[0]
    return alias.asname or top, (alias.name if alias.asname else top, ())


def _bound_names(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Name(name, ast.Store() | ast.Del()) | ast.MatchMapping(rest=str(name)):
            yield name
        case ast.Name() | ast.Constant() | ast.Lambda():
            return
        case ast.comprehension(_, source, tests):  # its target is not a variable of the scope
            yield from (name for each in (source, *tests) for name in _bound_names(each))
            return
        # Only some subclasses of these two have a `name`, so mypy knows of none.
        case ast.stmt(name=str(name)) | ast.pattern(name=str(name)):  # type: ignore[misc]
            yield name
        case ast.ExceptHandler(name=str(name)):
            yield name
    for child in ast.iter_child_nodes(node):
        yield from _bound_names(child)


def dotted_name(node: ast.AST) -> DottedName:
    """Return the parts of `a.b.c` or `getattr(a.b, "c")`, or () for any other expression."""
    match node:
        case ast.Name(name):
            return (name,)
        case ast.Attribute(base, name):
            pass
        case ast.Call(ast.Name("getattr" | "hasattr"), [base, ast.Constant(str(name)), *_]):
            pass
        case _:
            return ()
    start = dotted_name(base)
    return (*start, name) if start else ()


def read_names(node: ast.AST) -> Iterator[DottedName]:
    """Yield the dotted names that a node reads, also in quoted annotations.

    For `getattr(a, "b_" + c)`, the name is `a.b_*`.
    """
    match node:
        case ast.Call(
            ast.Name("getattr" | "hasattr"),
            [
                base,
                ast.BinOp(ast.Constant(str(prefix)), ast.Add())
                | ast.JoinedStr([ast.Constant(str(prefix)), *_]),
                *_,
            ],
        ) if prefix and dotted_name(base):
            yield (*dotted_name(base), f"{prefix}*")
            yield from (name for each in node.args[1:] for name in read_names(each))
            return
    if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
        return
    if name := dotted_name(node):
        yield name
    elif isinstance(node, ast.AugAssign) and isinstance(node.target, ast.Name):
        yield (node.target.id,)
    elif hint := getattr(node, "annotation", None) or getattr(node, "returns", None):
        quoted = (str(each.value) for each in ast.walk(hint) if isinstance(each, ast.Constant))
        yield from (tuple(each.split(".")) for each in re.findall(r"\w[\w.]*", " ".join(quoted)))
    for child in getattr(node, "args", [])[2:] if name else ast.iter_child_nodes(node):
        yield from read_names(child)


def is_constant(node: ast.AST | None) -> bool:
    """Return True if a statement binds a value that certainly cannot be changed in place."""
    match node:
        case ast.Constant() | ast.JoinedStr() | ast.Compare() | ast.TypeAlias():
            return True
        case ast.Assign() | ast.AnnAssign():
            return is_constant(node.value)
        case ast.UnaryOp(_, operand):
            return is_constant(operand)
        case ast.BinOp(left, _, right):
            return is_constant(left) and is_constant(right)
        case ast.Tuple(items):
            return all(map(is_constant, items))
        case ast.Call(ast.Name(name) | ast.Attribute(_, name)):
            return name in _IMMUTABLE_TYPES
    return False


def has_class_variables(definition: Statement) -> bool:
    """Return True for a class that has settings or tables, as opposed to fields or enum members."""
    if not isinstance(definition.node, ast.ClassDef) or definition.body is None:
        return False
    if any(ast.unparse(each).endswith(("Enum", "Choices")) for each in definition.node.bases):
        return False
    nodes = [each.node for found in definition.body.binders.values() for each in found]
    return any(
        isinstance(each, ast.Assign)
        or (isinstance(each, ast.AnnAssign) and "ClassVar" in ast.unparse(each.annotation))
        or isinstance(getattr(each, "value", None), ast.Dict | ast.List | ast.Set)
        for each in nodes
    )
