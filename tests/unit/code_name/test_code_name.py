"""The form of a derived name, the ways to install code, and the limits of what a node can see."""

import ast
import compileall
import importlib
import io
import json
import logging
import os
import sqlite3
import subprocess
import sys
import zipapp
from importlib.util import spec_from_file_location
from pathlib import Path

import pytest

import raft
import raftsqlite
from raft.engine.diagnostics.explain import find_problems
from raft.engine.releases import loaded_code
from raft.engine.releases.code_name import is_derived_name, name_code
from raft.service.application import Application
from raft.shared import SharedMachine
from raft.transport.hashicorp import HashicorpTransport
from tests.unit.code_name.projects import importing, installed, machine, name_of, project, write

ROOT = Path(__file__).parents[3]
PYTHON, SQLITE = "{}.{}".format(*sys.version_info), "{}.{}".format(*sqlite3.sqlite_version_info)
SHOP = {
    "kv.py": "import pack, raft\nfrom shop.prices import price"
    + machine("price(log), pack.helper(), raft.Log")
    + """
def main(is_busy):
    store = Store(3)
    if is_busy:
        store.rate = 2
        return
    print("no rule")
""",
    "shop/__init__.py": "",
    "shop/prices.py": """
        RATES: dict[str, float] = {"tea": 1.5}
        UNUSED = 1
        RATES.update(coffee=2)
        def price(item: "bytes", *, count=1) -> str:
            'Return a price.'
            return f"{RATES[item.decode()] * count:.2f}"
    """,
} | installed("pack", "2.12.4")
REPORT = """
from raft.engine.releases.code_name import name_code
if __name__ == "__main__":
    print(tuple(name_code(Store()))[::2])
"""


def run(*arguments, folder, source=None, **variables):
    """Return the name and the unseen code that a program prints."""
    done = subprocess.run(
        [sys.executable, "-B", *arguments],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": f"{ROOT}{os.pathsep}{folder}/site-packages"} | variables,
        input=source,
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    return ast.literal_eval(done.stdout)


# ---- the name ----


def test_the_hash_of_a_known_project_never_changes(tmp_path):
    """Names are stored. With another hash, a crashed node would refuse its own unchanged code."""
    assert name_of(tmp_path, SHOP) == (
        "7dfb87915474+py3.15",
        {
            "Python": "3.15",
            "kv.py": "3a2cad235cd0",
            "package pack": "2.12",
            "shop/prices.py": "4625ab6bc062",
        },
        (),
        (),
    )


def test_the_version_of_this_library_does_not_count(tmp_path):
    copies = installed("raft_threads", "9.9", "raft") | installed("raftsqlite", "9.9")

    assert name_of(tmp_path, SHOP | copies) == name_of(tmp_path, SHOP)


class Versioned(raft.VersionedFSM):
    version = 1

    def use_version(self, version): ...

    def apply(self, log): ...

    def snapshot(self):
        return self.state

    def restore(self, reader):
        self.state = reader.read()


@pytest.mark.parametrize(
    ("make", "name"),
    [
        (SharedMachine, ""),
        (Versioned, f"py{PYTHON}"),
        (lambda: raftsqlite.SQLiteFSM("data", raftsqlite.apply_sql), f"sqlite{SQLITE}"),
    ],
)
def test_a_machine_without_rules_to_hash_has_a_shorter_name(make, name):
    assert name_code(raft.ExactlyOnce(make()))[::2] == (name, ())
    assert is_derived_name(name) == bool(name)


def test_a_sqlite_machine_is_named_after_its_code_python_and_sqlite(tmp_path):
    source = "import raftsqlite\ndef f(db, c): ...\ndef make(): return raftsqlite.SQLiteFSM('d', f)"

    name, parts, *_ = name_of(tmp_path, {"kv.py": source})

    assert (name[12:], is_derived_name(name)) == (f"+py{PYTHON}+sqlite{SQLITE}", True)
    assert list(parts) == ["kv.py", "Python", "SQLite"]


@pytest.mark.parametrize("name", ["v1", "3f2c1ab09d44", "1.2+py3.15", "sqlite", "py3.15-1"])
def test_a_name_of_the_user_is_not_taken_for_a_derived_one(name):
    assert not is_derived_name(name)


def test_the_wrappers_of_this_library_do_not_count(tmp_path):
    with project(tmp_path, SHOP) as kv:
        assert name_code(raft.ExactlyOnce(SharedMachine(kv.Store()))) == name_code(kv.Store())


# ---- stubs ----

STATE = {}


class EmptySnapshot:
    def persist(self, sink): ...

    def release(self): ...


def with_methods(snapshot="return self.state", restore="self.state = reader.read()"):
    source = f"def snapshot(self):\n {snapshot}\ndef restore(self, reader):\n {restore}"
    methods, names = {}, globals() | {"json": json, "io": io, "log": logging.getLogger()}
    exec(source, names, methods)
    return type("Prototype", (raft.VersionedFSM,), vars(Versioned) | methods)()


@pytest.mark.parametrize(
    ("method", "body"),
    [
        ("snapshot", "pass"),
        ("snapshot", "return b''"),
        ("snapshot", "return json.dumps({}).encode()"),
        ("snapshot", "log.warning('not yet'); return EmptySnapshot()"),
        ("snapshot", "with self.lock: return b'{}'"),
        ("snapshot", "raise NotImplementedError(self)"),
        ("restore", "pass"),
        ("restore", "self.state = {}"),
        ("restore", "reader.close()"),
        ("restore", "raise NotImplementedError"),
    ],
)
def test_a_machine_whose_snapshot_cannot_carry_its_state_gets_no_name(method, body):
    code = name_code(raft.ExactlyOnce(SharedMachine(with_methods(**{method: body}))))

    assert code[:3] == ("", {}, (f"the whole state machine, because Prototype.{method} is a stub",))


@pytest.mark.parametrize(
    ("method", "body"),
    [
        ("snapshot", "return json.dumps(STATE).encode()"),
        ("snapshot", "return self.state or b''"),
        ("snapshot", "return b'1' if self.is_on else b'0'"),
        ("snapshot", "return b''.join(self.rows[each] for each in range(3))"),
        ("restore", "STATE.update(json.load(reader))"),
        ("restore", "self.rows = [each for each in iter(lambda: reader.read(4), b'')]"),
    ],
)
def test_a_short_snapshot_method_is_no_stub(method, body):
    assert name_code(with_methods(**{method: body})).name


# ---- ways to install and start code ----


@pytest.mark.slow
@pytest.mark.fresh
def test_a_program_has_one_name_however_it_is_started(tmp_path):
    files = SHOP | {"kv.py": SHOP["kv.py"] + REPORT, "recover.py": "from kv import Store" + REPORT}
    write(tmp_path / "app", files)
    (tmp_path / "app/site-packages").rename(tmp_path / "site-packages")
    write(tmp_path / "app", {"__main__.py": files["recover.py"]})
    zipapp.create_archive(tmp_path / "app", tmp_path / "app.pyz")

    names = [
        run("app/kv.py", folder=tmp_path, PYTHONHASHSEED="1"),
        run("app/recover.py", folder=tmp_path, PYTHONHASHSEED="2", PYTHON_LAZY_IMPORTS="all"),
        run("-OO", "app.pyz", folder=tmp_path),
    ]

    assert names == [(name_of(tmp_path, SHOP).name, ())] * 3


@pytest.mark.slow
def test_a_program_on_standard_input_is_unseen(tmp_path):
    assert run("-", folder=tmp_path, source=machine() + REPORT) == (
        f"py{PYTHON}",
        ("the module __main__, whose source cannot be read",),
    )


@pytest.mark.parametrize(
    ("result", "unseen"),
    [
        ("importlib.import_module(log)", "what kv.py imports with import_module"),
        ("importlib.import_module('kv' + log)", "what kv.py imports with import_module"),
        ("map(importlib.import_module, log)", "what kv.py imports with import_module"),
        ("log.get_model('sales', log.name)", "what kv.py imports with get_model"),
        ("os.environ['FEE']", "the environment variable that kv.py reads in line 9"),
        ("os.getenv('FEE')", "the environment variable that kv.py reads in line 9"),
        ("log.with_name('fees').read_text()", "the file that kv.py reads in line 9"),
    ],
)
def test_a_computed_import_or_an_input_is_unseen(tmp_path, result, unseen):
    code = name_of(tmp_path, {"kv.py": "import importlib, os" + machine(result)})

    assert code.unseen == (unseen,)


def test_the_folder_and_the_files_of_a_machine_are_no_inputs(tmp_path):
    main = "def main():\n Store(os.environ['DATA_DIR'])\n print(os.environ['PORT'])"

    assert (
        name_of(tmp_path, {"kv.py": "import os" + machine("open(self.file)") + main}).unseen == ()
    )


@pytest.mark.parametrize(
    ("file", "source", "is_reported"),
    [
        ("factory", "from kv import Store\ndef make(): return Store(3)", True),
        ("rules", "import kv\nkv.Store.rate = 2", True),
        ("views", "from kv import Store, T\ndef view(): return Store(), T['a']", False),
        ("script", "import kv, pack\npack.setup()\nkv.Store()", False),
        ("test_kv", "from kv import Store\nStore(3)", False),
    ],
)
def test_another_file_never_changes_the_name_but_is_unseen_if_it_changes_the_machine(
    tmp_path, file, source, is_reported
):
    files = {"kv.py": "import pack\nT = {}" + machine("T, pack.setup")}
    files |= installed("pack", "1.0", source="def setup(): pass")

    with project(tmp_path, files | {f"{file}.py": source}, file):
        code = name_code(sys.modules["kv"].Store())

    assert code.name == name_of(tmp_path, files).name
    assert code.unseen == (f"what {file}.py does to the state machine",) * is_reported


def test_the_factory_that_a_node_is_started_with_counts(tmp_path, monkeypatch):
    def names(rate):
        files = {"kv.py": machine(), "shop.py": f"import kv\ndef make(): return kv.Store({rate})"}
        with project(tmp_path, files, "shop") as shop, monkeypatch.context() as patch:
            patch.setenv("RAFT_APP", "shop:make")
            in_a_script = name_code(shop.make())
            patch.delenv("RAFT_APP")
            patch.chdir(sys.path[0])
            in_the_node = name_code(Application("shop:make", Path).load())
        assert in_the_node == in_a_script
        assert not in_the_node.unseen
        return in_the_node.name

    assert names(3) == names(3) != names(4)


def test_code_without_source_is_named_by_what_it_does(tmp_path):
    def name(host, rate):
        files = {"kv.py": "from shop import a" + machine("a.RATE, log in {'x', 'y', 'z'}")}
        write(tmp_path / host, files | {"shop/a.py": "from .b import RATE", "shop/b.py": rate})
        for source in (tmp_path / host).rglob("*.py"):
            os.utime(source, (len(host), len(host)))
            compileall.compile_file(source, legacy=True, quiet=1)
            source.unlink()
        with importing(tmp_path / host):
            return name_code(importlib.import_module("kv").Store())

    first = name("a", "RATE = 1")

    assert first == name("bb", "RATE = 1")
    assert first.name != name("c", "RATE = 2").name


def test_the_files_of_an_editable_package_count(tmp_path, monkeypatch):
    class Finder:
        @staticmethod
        def find_spec(name, *_):
            return spec_from_file_location(name, tmp_path / "src.py") if name == "rules" else None

    def name(source):
        (tmp_path / "src.py").write_text(source)
        with importing(tmp_path):
            return name_of(tmp_path, {"kv.py": "lazy import rules" + machine("rules.A")}).name

    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, Finder])
    monkeypatch.delitem(sys.modules, "rules", raising=False)

    assert name("A = 1") != name("A = 2")


DJANGO = {"kv.py": "def f():\n from django.conf import settings\n settings.LIMIT" + machine("f()")}


def test_only_the_django_settings_that_the_machine_names_count(tmp_path, monkeypatch):
    def name(host, base):
        monkeypatch.setenv("DJANGO_SETTINGS_MODULE", f"mysite.{host}")
        own = f"from .base import *\nALLOWED_HOSTS = [{host!r}]"
        return name_of(tmp_path, DJANGO | {f"mysite/{host}.py": own, "mysite/base.py": base})[::2]

    first = name("n1", "LIMIT = 1\nDEBUG = True")

    assert first == name("n2", "LIMIT = 1\nDEBUG = False") == (first[0], ())
    assert first != name("n1", "LIMIT = 2\nDEBUG = True")


def test_a_django_setting_is_unseen_without_a_settings_module(tmp_path, monkeypatch):
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)

    assert name_of(tmp_path, DJANGO).unseen == ("django.conf.settings.LIMIT in kv.py",)


def test_a_computed_django_setting_is_unseen(tmp_path, monkeypatch):
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "conf")
    source = DJANGO["kv.py"].replace("settings.LIMIT", "getattr(settings, input())")

    code = name_of(tmp_path, {"kv.py": source, "conf.py": "LIMIT = 1"})

    assert code.unseen == ("django.conf.settings in kv.py",)
    assert "name each setting" in code.advice[0]


@pytest.mark.parametrize(
    "files",
    [
        {"rules.py": "import driver\nA = 1"},
        installed("rules", "1.0", source="import driver\nA = 1"),
    ],
    ids=["module", "package"],
)
def test_a_host_on_which_an_import_inside_a_function_fails_has_another_name(tmp_path, files):
    files = files | {"kv.py": "def f():\n import rules\n return rules.A" + machine("f()")}

    broken, whole = name_of(tmp_path, files), name_of(tmp_path, files | installed("driver", "1.0"))

    assert broken.name != whole.name
    assert broken.parts == whole.parts | {"the import of rules": "fails"}


def test_an_import_that_needs_a_later_variable_of_the_project_does_not_change_the_name(tmp_path):
    files = {
        "kv.py": "def f():\n import rules\n return rules.A" + machine("f()"),
        "rules.py": "from web import node\nA = 1",
    }

    early, late = (name_of(tmp_path, files | {"web.py": each}) for each in ("", "node = 1"))

    assert early.name == late.name


def test_a_file_that_does_not_parse_is_unseen(tmp_path):
    files = {"kv.py": "def f():\n import rules\n rules.A" + machine("f()"), "rules.py": "A = ("}

    assert name_of(tmp_path, files).unseen == ("the module rules, whose source cannot be read",)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "unseen", "advice"),
    [
        (machine("__import__(log)"), "what kv.py imports with __import__", "by name"),
        (machine("open('fees').read()"), "the file that kv.py reads in line 9", "in the command"),
        (machine() + "    def snapshot(self): pass", "because Store.snapshot is a stub", "Write"),
    ],
    ids=["computed import", "input", "stub"],
)
def test_doctor_reports_unseen_code_without_calling_it_a_fault(tmp_path, source, unseen, advice):
    with (
        project(tmp_path, {"kv.py": source}) as kv,
        raft.open_node(tmp_path / "data", kv.Store(), "n1", {"n1": "127.0.0.1:0"}) as node,
    ):
        (finding,) = [each for each in find_problems(node._core) if each.cause == "unseen code"]

    assert (unseen in finding.summary, advice in finding.steps[0]) == (True, True)
    assert not finding.is_fault


# ---- edits that come too early or too late ----

LATE = {"kv.py": "def price():\n from rules import A\n return A" + machine("price()")}


def test_an_import_in_a_function_cannot_load_a_later_edit(tmp_path):
    with project(
        tmp_path, LATE | {"rules.py": "lazy from rates import A", "rates.py": "A = 1"}
    ) as kv:
        name_code(kv.Store())
        write(Path(kv.__file__).parent, {"rules.py": "A = 2", "rates.py": "A = 3"})

        assert kv.Store().apply(None) == 1


def test_an_import_by_a_text_cannot_load_a_later_edit(tmp_path):
    with project(tmp_path, {"kv.py": machine("__import__('rules').A"), "rules.py": "A = 1"}) as kv:
        name_code(kv.Store())
        write(Path(kv.__file__).parent, {"rules.py": "A = 2"})

        assert kv.Store().apply(None) == 1


def test_an_import_in_a_function_may_fail(tmp_path):
    assert "rules.py" in name_of(tmp_path, LATE | {"rules.py": "from missing import A"}).parts


def test_an_import_that_avoids_a_cycle_does_not_run_early(tmp_path):
    start = "from raft.engine.releases.code_name import name_code\nname_code(Store())\nB = 4"
    rules = "import kv\nkv.runs.append(1)\nA = kv.B"

    with project(
        tmp_path, {"kv.py": f"runs = []\n{LATE['kv.py']}{start}", "rules.py": rules}
    ) as kv:
        assert (kv.Store().apply(None), kv.runs) == (4, [1])


def test_the_imports_of_views_and_type_checkers_do_not_run(tmp_path):
    source = "if False:\n from hints import A\ndef f(a: A): ...\ndef view(): import reports"

    with project(
        tmp_path, {"kv.py": source + machine("f"), "hints.py": "A = 1", "reports.py": ""}
    ) as kv:
        name_code(kv.Store())

        assert sys.modules.keys().isdisjoint({"hints", "reports"})


@pytest.mark.parametrize(("old", "new"), [("+ 1", "+ 2"), ("A = 1", "A = 2"), ("[5]", "[6]")])
def test_a_file_that_was_edited_after_its_import_does_not_lend_its_name(
    tmp_path, monkeypatch, old, new
):
    source = "A = 1\nB = [5]" + machine("A + B[0] + 1")
    monkeypatch.setattr(loaded_code, "_IMPORTED_AT", 0)  # a file's time is coarse

    with project(tmp_path, {"kv.py": source}) as kv:
        Path(kv.__file__).write_text(source.replace(old, new))
        code = name_code(kv.Store())

    assert code.name != name_of(tmp_path, {"kv.py": source.replace(old, new)}).name
    assert code.unseen == ("kv.py, which was edited after this process had imported it",)


def test_a_view_may_be_edited_after_the_import(tmp_path, monkeypatch):
    monkeypatch.setattr(loaded_code, "_IMPORTED_AT", 0)

    with project(tmp_path, {"kv.py": "def view(): return 1" + machine()}) as kv:
        Path(kv.__file__).write_text("def view():\n    return 2" + machine())
        code = name_code(kv.Store())

    assert code == name_of(tmp_path, {"kv.py": machine()})


def test_an_unchanged_constant_does_not_count_as_edited_after_the_import(tmp_path, monkeypatch):
    files = {"kv.py": "A = 1" + machine("A")}
    monkeypatch.setattr(loaded_code, "_IMPORTED_AT", 0)

    assert name_of(tmp_path, files).unseen == ()


# ---- cost ----


def test_only_the_files_that_may_matter_are_parsed_and_only_once(tmp_path, monkeypatch):
    views = {f"view{i}.py": f"import view{i + 1}  # Store, RATE\nRATE = {i}" for i in range(20)}
    files = {"kv.py": "from rules import RATE\nimport view0" + machine("RATE"), "view20.py": ""}
    parsed, parse = [], ast.parse

    with project(tmp_path, files | views | {"rules.py": "RATE = 1"}) as kv:
        monkeypatch.setattr(ast, "parse", lambda *given: parsed.append(given[1]) or parse(*given))
        assert name_code(kv.Store()) == name_code(kv.Store())
        monkeypatch.undo()

    assert [Path(each).name for each in parsed] == ["kv.py", "rules.py"]


def test_a_reloaded_module_gets_a_new_name(tmp_path):
    with project(
        tmp_path, {"kv.py": "import rules" + machine("rules.A"), "rules.py": "A = 1"}
    ) as kv:
        before = name_code(kv.Store())
        Path(kv.rules.__file__).write_text("A = 2")
        assert name_code(kv.Store()) == before
        importlib.reload(kv.rules)

        assert name_code(kv.Store()).name != before.name


@pytest.mark.slow
def test_doctor_reports_that_a_transport_for_go_has_no_releases(tmp_path):
    transport = HashicorpTransport("127.0.0.1:0")
    members = {"n1": transport.local_addr()}
    with (
        project(tmp_path, {"kv.py": machine()}) as kv,
        raft.open_node(tmp_path / "data", kv.Store(), "n1", members, transport=transport) as node,
    ):
        (finding,) = [each for each in find_problems(node._core) if each.cause == "unseen code"]

    assert "this transport cannot carry releases" in finding.summary
    assert not finding.is_fault
