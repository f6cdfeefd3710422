"""A freezer that follows import statements, as Nuitka does, finds the modules of `raft.Raft`."""
import ast
from pathlib import Path

import raft

ROOT = Path(raft.__file__).parents[1]


def imported(node):
    """Yield the names that are imported below a syntax node, unless only for type checkers."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield from (node.module, *(f"{node.module}.{alias.name}" for alias in node.names))
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from imported(child)


missing = {raft.Raft.__module__, raft.bootstrap_cluster.__module__, "raft.node", "raft.bootstrap"}
missing.discard("raft")
found = ["raft"]
for name in found:
    path = ROOT.joinpath(*name.split("."))
    for file in (path.with_suffix(".py"), path / "__init__.py"):
        if missing and file.is_file():
            found += set(imported(ast.parse(file.read_text()))) - set(found)
            missing -= set(found)
assert not missing, f"no import statement leads to {sorted(missing)}"
