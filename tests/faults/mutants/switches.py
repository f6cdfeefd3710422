"""Compile many mutants into one copy of the sources, each behind a switch.

One process can then load the tests for all mutants, and can see which tests reach each of them.
"""

import ast
import os
from collections.abc import Mapping
from dataclasses import dataclass

from tests.faults.mutants.mutants import Mutant, span_finder

VARIABLE = "RAFT_TEST_MUTANT"  # the number of the mutant that a new process starts with

active = int(os.environ.get(VARIABLE, "-1"))
reached: set[int] = set()


def is_on(number: int) -> bool:
    """Record that a mutant was reached, and return True if it is the active one."""
    reached.add(number)
    return number == active


@dataclass(frozen=True)
class Switches:
    """An edit that adds the mutants of one file, by number."""

    file: str
    mutants: Mapping[int, Mutant]

    def apply_to(self, text: str) -> str:
        tree = _Inserter(text, self.mutants).visit(ast.parse(text))
        first = next(
            place
            for place, node in enumerate(tree.body)
            if not isinstance(node, ast.Expr | ast.Import | ast.ImportFrom)
        )
        tree.body[first:first] = ast.parse(f"from {__name__} import is_on as _is_mutant_on").body
        return ast.unparse(tree)


class _Inserter(ast.NodeTransformer):
    def __init__(self, text: str, mutants: Mapping[int, Mutant]) -> None:
        self._span_of, self._mutants = span_finder(text), mutants

    def visit(self, node: ast.AST) -> ast.AST:
        self.generic_visit(node)
        if not isinstance(node, ast.expr | ast.stmt):
            return node
        span, is_statement = self._span_of(node), isinstance(node, ast.stmt)
        for number, mutant in self._mutants.items():
            if (mutant.start, mutant.end) == span and is_statement == (mutant.new == "pass"):
                switch = ast.parse(f"_is_mutant_on({number})", mode="eval").body
                if is_statement:
                    node = ast.If(switch, [ast.Pass()], [node])
                else:
                    node = ast.IfExp(switch, ast.parse(mutant.new, mode="eval").body, node)
        return node
