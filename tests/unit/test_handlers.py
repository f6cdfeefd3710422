"""Compare the handlers that a code object shows with the syntax tree, on the standard library.

The layout of the exception table is not documented, so a new version of Python may change it.
"""

import ast
import dis
import inspect
import random
import sysconfig
import warnings
from collections import Counter
from pathlib import Path

import pytest

from raft.shared.durable.replay.handlers import Handlers, returns_a_value
from tests.amounts import amount

LIBRARY = Path(sysconfig.get_path("stdlib"))
SKIPPED_FOLDERS = {"site-packages", "dist-packages", "test", "tests"}
SCOPES = ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef
# These have a code object of their own in some versions only. A `with` item shares its position
# with the call of `__exit__`.
SKIPPED_NODES = ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp, ast.withitem


def calls_in_tree(node, guarding=(), inside=()):
    """Yield each call with the kinds of the handlers that guard it, and of those it is part of."""
    if isinstance(node, ast.Call):
        yield node, Counter(guarding), Counter(inside)
    for name, value in ast.iter_fields(node):
        guards, blocks = [*guarding], [*inside]
        if isinstance(node, SCOPES) and name == "body":
            guards, blocks = [], []
        elif isinstance(node, ast.With | ast.AsyncWith):
            guards += ["with"] * len(node.items)
        elif isinstance(node, ast.Try | ast.TryStar):
            guards += ["finally"] if node.finalbody and name != "finalbody" else []
            guards += ["except"] if node.handlers and name == "body" else []
            blocks += {"handlers": ["except"], "finalbody": ["finally"]}.get(name, [])
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST) and not isinstance(child, SKIPPED_NODES):
                yield from calls_in_tree(child, guards, blocks)


def compare(text):
    """Yield the line of each call in a function with handlers, and True if both views agree."""
    with warnings.catch_warnings(action="ignore"):
        codes = [compile(tree := ast.parse(text), "", "exec", dont_inherit=True)]
    calls = {
        (call.lineno, call.end_lineno, call.col_offset, call.end_col_offset): kinds
        for call, *kinds in calls_in_tree(tree)
    }
    for code in codes:  # the list grows meanwhile
        codes += filter(inspect.iscode, code.co_consts)
        if not code.co_exceptiontable:
            continue
        handlers = Handlers(code)
        for each in dis.get_instructions(code):
            if each.opname in ("CALL", "CALL_KW", "CALL_FUNCTION_EX") and each.positions in calls:
                guarding, inside = calls[each.positions]
                executing = Counter(handler.kind for handler in handlers.executing(each.offset))
                agrees = (
                    Counter(handler.kind for handler in handlers.guarding(each.offset)) == guarding
                    # A `finally` block also has copies that run without an error.
                    and Counter({"except": inside["except"]}) <= executing <= inside
                    and (each.positions.lineno in handlers.finally_lines) == ("finally" in inside)
                )
                yield each.positions.lineno, agrees


@pytest.mark.timeout(amount(60, full=600))
@pytest.mark.slow
def test_handlers_agree_with_the_syntax_tree_of_the_standard_library():
    paths = sorted(
        path
        for path in LIBRARY.rglob("*.py")
        if SKIPPED_FOLDERS.isdisjoint(path.relative_to(LIBRARY).parts)
    )
    random.Random(0).shuffle(paths)
    texts = ((path, text) for path in paths if b"try:" in (text := path.read_bytes()))
    results = []
    for path, text in texts:
        results += [(f"{path}:{line}", agrees) for line, agrees in compare(text)]
        if len(results) > amount(150, full=10**9):
            break

    assert [place for place, agrees in results if not agrees] == []
    assert len(results) > amount(150, full=5000)


def function_of(body):
    exec("def function(x):\n " + body.replace("\n", "\n "), names := {})
    return names["function"].__code__


@pytest.mark.parametrize(
    ("ending", "discards"),
    [
        ("pass", False),
        ("raise x", False),
        ("if x: break", False),
        ("break", True),
        ("return 1", True),
    ],
)
@pytest.mark.filterwarnings("ignore:.* in a 'finally' block:SyntaxWarning")
def test_a_finally_that_always_jumps_discards_the_error(ending, discards):
    code = function_of(f"for _ in x:\n try: x()\n finally:\n  x()\n  {ending}")
    first_call = next(each for each in dis.get_instructions(code) if each.opname == "CALL")

    [handler] = Handlers(code).guarding(first_call.offset)

    assert (handler.kind, handler.discards) == ("finally", discards)


@pytest.mark.parametrize(
    ("body", "returns"),
    [
        ("x()", False),
        ("return False", False),
        ("if x: return\nx()", False),
        ("return True", True),
        ("return x()", True),
        ("return x and False", True),
        ("return True if x else None", True),
    ],
)
def test_only_none_and_false_count_as_returning_no_value(body, returns):
    assert returns_a_value(function_of(body)) == returns
