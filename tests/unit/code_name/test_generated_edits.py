"""Edits generated programs at random. Each edit that changes a result must change the name.

A program has a few settings. Each is kept in one of `PLACES`, and is changed by code that gets to
that place by some of `ROUTES`, at one of `MOMENTS`. An edit knows nothing of this structure.
"""

import ast
import difflib
import random
import textwrap
from itertools import pairwise

import pytest

from raft.engine.releases.code_name import name_code
from tests.amounts import amount
from tests.unit.code_name.projects import machine, project

# A definition of NAME, the expression that reads it, and ways to write VALUE to it through IT.
PLACES = [
    (
        "NAME = {'a': 1}",
        "NAME['a']",
        ["IT['a'] = VALUE", "IT.update(a=VALUE)", "IT['a'] += VALUE", "dict.update(IT, a=VALUE)"],
    ),
    ("NAME = [1, 2]", "sum(NAME)", ["IT.append(VALUE)", "IT[0] = VALUE", "IT.extend([VALUE])"]),
    ("NAME = {'a': [1]}", "sum(NAME['a'])", ["IT['a'].append(VALUE)", "IT.get('a')[0] = VALUE"]),
    ("class NAME:\n    a = 1", "NAME.a", ["IT.a = VALUE", "setattr(IT, 'a', VALUE)"]),
    ("class NAME:\n    A = 1", "NAME.A", ["IT.A = VALUE", "setattr(IT, 'A', VALUE)"]),
    ("class NAME:\n    A = 1\n    B = [A]", "sum(NAME.B)", ["IT.B.append(VALUE)"]),
    ("class NAME:\n    class In:\n        a = 1", "NAME.In.a", ["IT.In.a = VALUE"]),
    (
        "class NAME_:\n    a = 1\n    def tune(self, a):\n        self.a = a * 2\nNAME = NAME_()",
        "NAME.a",
        ["IT.a = VALUE", "IT.tune(VALUE)", "vars(IT)['a'] = VALUE"],
    ),
]
MACHINE_WRITES = ["IT.rate = VALUE", "IT.data['start'] = VALUE", "setattr(IT, 'rate', VALUE)"]
# Ways to run BODY with THAT as another name for IT, and the definitions that they need.
ROUTES = [
    ("THAT = IT\nBODY", ""),
    ("THAT, _ = IT, 2\nBODY", ""),
    ("for THAT in [IT]:\n    BODY", ""),
    ("HELP = {'x': IT}\nTHAT = HELP['x']\nBODY", ""),
    ("HELP = []\nHELP.append(IT)\nTHAT = HELP[0]\nBODY", ""),
    ("THAT = None or IT\nif 3 > 2:\n    BODY", ""),
    ("THAT = IT\nfor _ in range(2):\n    BODY\n    if 1 > 2:\n        break", ""),
    ("THAT = IT\ntry:\n    [4][0]\n    BODY\nexcept IndexError:\n    pass", ""),
    ("match IT:\n    case THAT if 2 > 1:\n        BODY", ""),
    ("def HELP(THAT=IT):\n    BODY\nHELP()", ""),
    ("def HELP():\n    THAT = IT\n    BODY\nHELP()", ""),
    ("HELP(IT)", "def HELP(THAT):\n    BODY"),
    ("HELP(2, THAT=IT)", "def HELP(n, *, THAT):\n    if n > 2:\n        return\n    BODY"),
    ("HELP(*[IT])", "def HELP(*all):\n    THAT = all[0]\n    BODY"),
    ("2 > 1 and HELP(IT)", "def HELP(THAT):\n    BODY"),
    ("[HELP(each) for each in [IT] * 2]", "def HELP(THAT):\n    BODY"),
    ("list(map(HELP, [IT]))", "def HELP(THAT):\n    BODY"),
    ("(lambda it: HELP(it))(IT)", "def HELP(THAT):\n    BODY"),
    ("HELP_ = HELP\nHELP_(IT)", "def HELP(THAT):\n    BODY"),
    ("THAT = HELP(IT)\nBODY", "def HELP(it):\n    return it"),
    ("for THAT in HELP(IT):\n    BODY", "def HELP(it):\n    yield it"),
    ("HELP().fill(IT)", "class HELP:\n    def fill(self, THAT):\n        BODY"),
    (
        "HELP(IT).run()",
        "class HELP:\n    def __init__(self, it):\n        self.it = it\n"
        "    def run(self):\n        THAT = self.it\n        BODY",
    ),
    ("HELP(IT)()", "def HELP(THAT):\n    def inner():\n        BODY\n    return inner"),
]
MOMENTS = ["import", "main", "plugin"]
# Ways to import NAME from `shop.tables`, and what it is then called.
IMPORTS = [
    ("from shop.tables import NAME", "NAME"),
    ("from shop.tables import NAME as OTHER", "OTHER"),
    ("lazy from shop.tables import NAME", "NAME"),
    ("from shop.tables import *", "NAME"),
    ("import shop.tables", "shop.tables.NAME"),
    ("from shop import tables", "tables.NAME"),
    ("from shop.exports import NAME", "NAME"),
]
FILES = ["kv.py", "shop/tables.py", "shop/exports.py", "helpers.py", "plugin.py"]


def fill(template, **values):
    lines = []
    for line in template.splitlines():
        if line.strip() == "BODY":
            lines.append(textwrap.indent(values["BODY"], line.removesuffix("BODY")))
            continue
        for name, value in values.items():
            line = line.replace(name, value)
        lines.append(line)
    return "\n".join(lines)


def generate(rng):
    """Return the files of a program. Its `main` returns a machine."""
    files = {name: [] for name in FILES}
    reads, main, late = ["self.rate", "self.data['start']"], [], []
    files["shop/exports.py"].append("from .tables import *")
    files["plugin.py"].append("from helpers import *")
    files["kv.py"].append("from helpers import *")

    def refer(file, name):
        statement, reference = rng.choice(IMPORTS)
        files[file].append(fill(statement, NAME=name, OTHER=f"{name}x"))
        return fill(reference, NAME=name, OTHER=f"{name}x")

    def change(target, writes, name, file):
        names = [target, *(f"{name}_it{each}" for each in range(rng.randrange(3)))]
        code = fill(rng.choice(writes), IT=names[-1], VALUE=str(rng.randrange(2, 9)))
        definitions = files[rng.choice([file, "helpers.py"])]
        for outer, inner in reversed(list(pairwise(names))):
            words = {"THAT": inner, "HELP": f"{inner}_help", "IT": outer, "BODY": code}
            code, definition = (fill(each, **words) for each in rng.choice(ROUTES))
            definitions.append(definition)
        return code

    for name in ("alpha", "beta"):
        definition, read, writes = rng.choice(PLACES)
        is_local, moment = rng.random() < 0.4, rng.choice(MOMENTS)
        files["kv.py" if is_local else "shop/tables.py"].append(fill(definition, NAME=name))
        reference = name if is_local else refer("kv.py", name)
        reads.append(fill(read, NAME=reference))
        if moment == "plugin" and not is_local:
            code = change(refer("plugin.py", name), writes, name, "plugin.py")
            files["plugin.py"].append(code)
            late.append("if 2 > 1:\n    import plugin")
        else:
            (late if moment == "import" else main).append(change(reference, writes, name, "kv.py"))
    main += ["store = Store(3)", change("store", MACHINE_WRITES, "store", "kv.py"), "return store"]
    files["kv.py"] += [machine(f"[{', '.join(reads)}]"), *late]
    files["kv.py"].append(fill("def main():\n    BODY", BODY="\n".join(main)))
    return {name: "\n".join(parts) for name, parts in files.items()}


def edit(files, rng):
    """Return the files with one number, operator or statement changed."""
    trees = {name: ast.parse(source) for name, source in files.items()}
    nodes = [(name, node) for name, tree in trees.items() for node in ast.walk(tree)]
    while True:
        name, node = rng.choice(nodes)
        match node:
            case ast.Constant(int()):
                node.value += 1
            case ast.Compare():
                node.ops = [ast.Lt()]
            case ast.BinOp() | ast.AugAssign():
                node.op = ast.Sub()
            case ast.AST(body=list(body)) if body:
                index = rng.randrange(len(body))
                replacements = [[ast.Pass()], body[index : index + 1] * 2]
                body[index : index + 1] = rng.choice(replacements)
            case _:
                continue
        return files | {name: ast.unparse(trees[name])}


def result_and_name(folder, files, unless=None):
    """Return a program's result, and its name unless the result is the given one."""
    with project(folder, files) as module:
        store = module.main()
        result = store.apply(None)
        return result, result != unless and name_code(store).name


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(amount(4, full=100)))
def test_each_edit_that_changes_a_result_changes_the_name(tmp_path, seed):
    rng, changes = random.Random(seed), 0
    for _ in range(10):
        files = generate(rng)
        result, name = result_and_name(tmp_path, files)
        for edited in [edit(files, rng) for _ in range(10)]:
            try:
                new_result, new_name = result_and_name(tmp_path, edited, unless=result)
            except AttributeError, ImportError, LookupError, NameError, SyntaxError, TypeError:
                continue  # the edit has broken the program
            changes += new_result != result
            assert new_name != name, describe(files, edited)
    assert changes >= 10


def describe(files, edited):
    before, after = (
        "".join(f"# {name}\n{ast.unparse(ast.parse(text))}\n" for name, text in each.items())
        for each in (files, edited)
    )
    lines = difflib.unified_diff(before.splitlines(), after.splitlines(), n=1000, lineterm="")
    return "\n".join(lines)
