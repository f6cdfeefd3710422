"""Generate the mutants of a source file by making small changes to its syntax tree.

Mutations make conditions constant, shift bounds by one, drop operands of `and` and `or`, and remove
calls and attribute assignments. Code that only produces diagnostics is not mutated.
"""

import ast
from collections.abc import Callable, Iterator
from dataclasses import dataclass

_MOVED = {ast.Lt: "<=", ast.LtE: "<", ast.Gt: ">=", ast.GtE: ">", ast.Eq: "!=", ast.NotEq: "=="}
_LOG_METHODS = {"debug", "info", "warning", "error", "exception", "log"}
_TELLING = _LOG_METHODS | {"notify", "record_event", "report", "report_excluded_voter"}


@dataclass(frozen=True)
class Mutant:
    """One change: the text from `start` to `end` of a function becomes another."""

    file: str
    function: str  # as in `Class.method`
    start: int
    end: int
    old: str
    new: str

    def __str__(self) -> str:
        return f"{self.file} {self.function}: {' '.join(self.old.split())} -> {self.new}"

    def apply_to(self, text: str) -> str:
        """Return the file's text with the change made."""
        return text[: self.start] + self.new + text[self.end :]


def span_finder(text: str) -> Callable[[ast.expr | ast.stmt], tuple[int, int]]:
    """Return a function that gives the start and the end of a node, as offsets into `text`."""
    begins = [0]
    for line in text.splitlines(keepends=True):
        begins.append(begins[-1] + len(line))
    lines = text.splitlines(keepends=True)

    def place(line: int, column: int) -> int:
        return begins[line - 1] + len(lines[line - 1].encode()[:column].decode())

    return lambda node: (
        place(node.lineno, node.col_offset),
        place(node.end_lineno or 0, node.end_col_offset or 0),
    )


def mutants_of(file: str, text: str) -> list[Mutant]:
    """Return all mutants of a file, in its order."""
    found, span_of = [], span_finder(text)
    for function, node, new in _changes(ast.parse(text), ""):
        start, end = span_of(node)
        if text[start:end] != new:
            found.append(Mutant(file, function, start, end, text[start:end], new))
    return found


def _changes(tree: ast.AST, inside: str) -> Iterator[tuple[str, ast.expr | ast.stmt, str]]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield from _changes(node, f"{inside}.{node.name}".lstrip("."))
        elif inside and not _only_tells(node) and not _only_begins(node, inside):
            for changed, new in _changes_of(node):
                yield inside, changed, new
            yield from _changes(node, inside)


def _changes_of(node: ast.AST) -> Iterator[tuple[ast.expr | ast.stmt, str]]:
    match node:
        case ast.If(test=test) | ast.IfExp(test=test):
            yield test, "True"
            yield test, "False"
        case ast.Return(value=ast.Compare() | ast.BoolOp() | ast.UnaryOp(op=ast.Not()) as value):
            yield value, "True"
            yield value, "False"
        case ast.BoolOp(values=values):
            for value in values:
                others = [f"({ast.unparse(other)})" for other in values if other is not value]
                yield node, (" and " if isinstance(node.op, ast.And) else " or ").join(others)
        case ast.Compare(left=left, ops=[operator], comparators=[right]) if (
            type(operator) in _MOVED
        ):
            yield node, f"{ast.unparse(left)} {_MOVED[type(operator)]} {ast.unparse(right)}"
        case ast.BinOp(left=left, op=ast.Add() | ast.Sub(), right=ast.Constant(value=1)):
            yield node, f"({ast.unparse(left)})"
        case ast.Expr(value=ast.Call()):
            yield node, "pass"
        case ast.Assign(targets=[ast.Attribute()]) | ast.AugAssign(target=ast.Attribute()):
            yield node, "pass"


def _only_begins(node: ast.AST, inside: str) -> bool:
    """Tell whether all fails without a line, because it says what an attribute is at first."""
    return isinstance(node, ast.Assign) and inside.endswith("__init__")


def _only_tells(node: ast.AST) -> bool:
    match node:
        case ast.Raise():
            return True  # its text; whether it is raised is the condition's matter
        case ast.Expr(value=ast.Call(func=ast.Attribute(attr=name))):
            return name in _TELLING
    return False
