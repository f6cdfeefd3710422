"""Programs may use lazy imports, and annotations that only a type checker can resolve."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
MACHINE = """
class Machine:
    def apply(self, log): return 1
    def snapshot(self): return b""
    def restore(self, reader): pass
"""
START = """
import raft
from shop import Machine
try:
    raft.embed(Machine).shutdown().result()
    print("started")
except raft.RaftError as error:
    print(error)
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs a program beside some modules, and returns its output."""

    def run(program, files=frozendict(), **variables):
        for name, source in {**files, "program.py": program}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(textwrap.dedent(source))
        path = os.pathsep.join([str(ROOT), str(tmp_path / "site-packages")])
        done = subprocess.run(
            [sys.executable, "program.py"],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": path} | variables,
            capture_output=True,
            text=True,
            timeout=60,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return run


def test_no_annotation_is_evaluated_to_count_parameters(run):
    program = """
        from dataclasses import dataclass
        from typing import TYPE_CHECKING

        import raft, raftsqlite
        from raft.shared import Shared
        from raft.state import StateMachine, migration
        from raft.testing import Cluster
        lazy from heavy import Later
        if TYPE_CHECKING:
            from nowhere import Name

        class Machine:
            def apply(self, log: Name) -> Later: return 1
            def query(self, question: Name.Inner[int] | None): return 2
            def snapshot(self) -> Name: return b""
            def restore(self, reader: Name): pass

        def machine(folder: Name) -> Later: return Machine()
        def in_cluster() -> Name: return Machine()

        @dataclass
        class Shop(StateMachine):
            @migration
            def convert(self: Shop) -> None: pass

        def create(db: Name) -> Name:
            db["rows"].insert({"n": 2})
        def execute(db: Name, command: Name) -> Name: return db["rows"].get(1)["n"]

        node = raft.embed(machine)
        print(node.call(b""), node.query(b""))
        node.shutdown().result()
        with Cluster(1, make_fsm=in_cluster) as cluster:
            print(cluster.leader().node.call(b""))
        def in_sql(): return raftsqlite.SQLiteFSM("sql", execute, migrations=[create])
        with Cluster(1, make_fsm=in_sql) as cluster:
            print(cluster.leader().node.call(b""))

        @Shared().durable
        def notify(names: Name) -> Later: pass
    """

    assert run(program, {"heavy.py": "class Later: pass"}).split() == ["1", "2", "1", "2"]


MISSING = {
    "a module": {"shop.py": "lazy import taxes" + MACHINE},
    "a name": {"shop.py": "lazy from rates import taxes" + MACHINE, "rates.py": ""},
    "a submodule": {
        "shop.py": "lazy import rates.taxes\nlazy import rates.other" + MACHINE,
        "rates/__init__.py": "",
        "rates/other.py": "",
    },
    "behind a cached helper": {
        "shop.py": "from rates import rate" + MACHINE,
        "rates.py": "import functools\nlazy import taxes\n@functools.cache\ndef rate(): pass",
    },
    "behind a table of functions": {
        "shop.py": "from rates import RULES" + MACHINE,
        "rates.py": "lazy import taxes\nRULES = {'de': lambda: taxes.VAT}",
    },
    "behind a partial": {
        "shop.py": "from rates import rate" + MACHINE,
        "rates.py": "import functools\nlazy import taxes\nrate = functools.partial(print)",
    },
    "behind a table in another package": {
        "shop.py": "from pricing.api import RULES" + MACHINE,
        "pricing/api.py": "from .rates import RULES",
        "pricing/rates.py": "lazy import taxes\nRULES = {}",
    },
    "in an installed application": {
        "site-packages/shop/__init__.py": "lazy from . import rates" + MACHINE,
        "site-packages/shop/rates.py": "lazy import taxes",
    },
    "in a function of a SQLiteFSM": {
        "shop.py": """
            import raftsqlite
            from tables import create
            def Machine(folder): return raftsqlite.SQLiteFSM(folder, print, migrations=[create])
        """,
        "tables.py": "lazy import taxes\ndef create(db): pass",
    },
}


@pytest.mark.parametrize("case", MISSING)
def test_a_node_does_not_start_if_a_lazy_import_of_its_machine_fails(run, case):
    assert "taxes` lazily, and that fails on this host" in run(START, MISSING[case])


def test_a_node_does_not_start_without_a_package_if_all_imports_are_lazy(run):
    output = run(START, {"shop.py": "import taxes" + MACHINE}, PYTHON_LAZY_IMPORTS="all")

    assert "shop imports `taxes` lazily" in output


def test_the_lazy_imports_of_libraries_and_other_modules_stay_lazy(run):
    files = {
        "shop.py": "import library" + MACHINE,
        "site-packages/library/__init__.py": "lazy import optional\nlazy import library.extra",
    }

    assert run("lazy import reports" + START, files) == "started"


@pytest.mark.parametrize("views", ["from shop import node", "import shop\nnode = shop.node"])
def test_a_lazy_import_may_need_the_module_that_starts_the_node(run, views):
    shop = "import raft\nlazy import views" + MACHINE + "node = raft.embed(Machine)"
    program = "import shop\nprint(shop.views.node.call(b''))\nshop.node.shutdown().result()"

    assert run(program, {"shop.py": shop, "views.py": views}) == "1"


@pytest.mark.parametrize(
    ("statement", "name"),
    [
        ("from shop.errors import SoldOut", "SoldOut"),
        ("from shop import errors", "errors.SoldOut"),
        ("from shop import SoldOut", "SoldOut"),
        ("import shop", "shop.SoldOut"),
        ("from facade import SoldOut", "SoldOut"),
    ],
)
def test_a_lazily_imported_exception_keeps_its_class(run, statement, name):
    files = {
        "shop/__init__.py": "lazy from shop.errors import SoldOut",
        "shop/errors.py": "class SoldOut(Exception): pass",
        "facade.py": "from shop.errors import SoldOut",
        "unrelated.py": "print('imported')",
    }
    program = f"""
        from raft.encoding.exceptions import find_class
        lazy {statement}
        print(find_class("shop.errors", "SoldOut") is {name}, find_class("unrelated", "Error"))
    """

    assert run(program, files) == "True None"


def test_a_node_imports_none_of_the_library_on_its_threads_if_all_imports_are_lazy(run):
    program = """
        import sys, threading
        import raftsqlite
        raftsqlite.SQLiteStore
        import raft
        from shop import Machine

        def note(event, arguments):
            if event == "import" and arguments[0].startswith("raft"):
                if threading.current_thread().name.startswith("raft-"):
                    print(arguments[0])

        threading.current_thread()
        sys.addaudithook(note)
        node = raft.embed(Machine)
        print(node.call(b""))
        node.snapshot().result()
        node.shutdown().result()
    """

    assert run(program, {"shop.py": MACHINE}, PYTHON_LAZY_IMPORTS="all") == "1"
