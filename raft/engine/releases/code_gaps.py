"""Finds what can change a machine's results although the name of its code does not cover it.

Only doctor uses these findings. So unlike the name, they may rest on guesses, and on what this
process has imported.
"""

import ast
import re
import sys
from contextlib import suppress
from types import ModuleType

from raft.engine.releases.code_files import Module
from raft.engine.releases.code_scopes import dotted_name
from raft.engine.releases.code_slice import Slice

_HOST_VARIABLE = re.compile(r"folder|dir(ectory)?\b|path\b|data\b|\braft_", re.IGNORECASE)
_OWN_FILE = re.compile(r"\bself\b|folder|'[awx]b?\+?'")  # the machine's storage, or an output
_TEST = re.compile(r"(^|\.)(conftest|tests?|test_\w*)(\.|$)")
_PASS_INPUTS = "Pass such a value in the command, or store it in the state with a command."
_IMPORT_WRITERS = (
    "Move the code that builds the state machine, or registers its rules, into the machine's file"
    " or into one that it imports."
)


def find_inputs(code: Slice) -> dict[str, str]:
    """Return the places where counted code reads a file or an environment variable, with advice."""
    found = {}
    for statement in code.counted:
        label = code.modules[statement.scope.module].label
        for node in code.counted_nodes(statement):
            for each in ast.walk(node):
                if isinstance(each, ast.expr) and (kind := _describe_input(each, node)):
                    found[f"the {kind} that {label} reads in line {each.lineno}"] = _PASS_INPUTS
    return found


def _describe_input(node: ast.AST, context: ast.AST) -> str:
    match node:
        case ast.Call(ast.Name("open") | ast.Attribute(_, "read_bytes" | "read_text")):
            return "" if _OWN_FILE.search(ast.unparse(node)) else "file"
        case ast.Call(source) | ast.Subscript(source, _, ast.Load()):
            name = dotted_name(source)
            if name[-1:] in (("environ",), ("getenv",)) or name[-2:] == ("environ", "get"):
                is_folder = _HOST_VARIABLE.search(ast.unparse(node)) or _is_folder(context)
                return "" if is_folder else "environment variable"
    return ""


def _is_folder(node: ast.AST) -> bool:
    return isinstance(node, ast.Assign) and "folder" in ast.unparse(node.targets[0]).lower()


def find_outside_writers(code: Slice, starts: list[Module]) -> dict[str, str]:
    """Return the loaded files outside the analysis that change what the machine uses, with advice.

    This extends `code`, so call it after the name is complete.
    """
    roots = tuple(each.file.removesuffix(each.label) for each in starts if each.file)
    packages = {each.name.partition(".")[0] for each in starts} | {"__main__"}
    names = []
    for name, module in list(sys.modules.items()) if roots else ():
        file = str(vars(module).get("__file__")) if type(module) is ModuleType else ""
        is_beside = file.startswith(roots) and "-packages" not in file
        if (is_beside or name.partition(".")[0] in packages) and not _TEST.search(name):
            names.append(name)
    with suppress(RecursionError):
        writers = code.find_writers(code.project.find_own(names))
        return {f"what {each.label} does to the state machine": _IMPORT_WRITERS for each in writers}
    return {}
