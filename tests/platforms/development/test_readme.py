"""The library imports, and the README's programs and commands work as printed."""

import urllib.request

import pytest

from tests.platforms.development.project import TIMEOUT, Project, free_addresses

pytestmark = pytest.mark.slow

_IMPORT_ALL = """
import importlib, pathlib, sys
import django, django.conf
import raft, raftsqlite

django.conf.settings.configure(INSTALLED_APPS=["raft.contrib.django"])
django.setup()
root = pathlib.Path(raft.__file__).parents[1]
for path in sorted([*root.glob("raft/**/*.py"), *root.glob("raftsqlite/**/*.py")]):
    name = ".".join(path.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
    if name.endswith("__main__") or name.startswith(("raft.cli.lock.", "raft.util.system")):
        continue  # programs, and internal modules for one system
    try:
        importlib.import_module(name)
    except ImportError as error:
        missing = (error.name or getattr(error.__cause__, "name", None) or "").partition(".")[0]
        if missing in sys.stdlib_module_names or missing.startswith("raft"):
            raise  # any other is an optional dependency
"""


@pytest.fixture
def readme(project: Project) -> Project:
    """Return a project with the README's programs and a runnable counter, on free ports."""
    project.copy_programs("README.md")
    project.copy_programs("docs/porting.md")
    project.copy_programs("docs/state-machines.md")
    first, second = free_addresses(2)
    for name in "counter.py", "cluster.py":
        text = (project.folder / name).read_text("utf-8")
        project.write(name, text.replace("127.0.0.1:7001", first).replace("127.0.0.1:7002", second))
    return project


def test_every_module_imports(project: Project) -> None:
    project.python("-c", _IMPORT_ALL)


def test_the_counter_prints_3_and_then_6(readme: Project) -> None:
    assert [readme.python("counter.py") for _ in range(2)] == ["3", "6"]


def test_the_dataclass_keeps_its_orders(readme: Project) -> None:
    readme.copy_programs("docs/dataclasses.md")
    node = readme.serve("store:Store")
    assert readme.python("buy.py") == "tea 1\ntea 3"
    node.stop()
    node = readme.serve("store:Store")
    assert readme.python("buy.py") == "tea 4\ntea 5"  # the operation id is remembered too
    node.stop()


def test_the_cluster_of_two_prints_3(readme: Project) -> None:
    assert readme.python("cluster.py") == "3"


def test_the_flask_view_reaches_the_node(readme: Project) -> None:
    (address,) = free_addresses(1)
    node = readme.serve("counter:Counter")
    web = readme.start("-m", "flask", "--app", "web", "run", "--port", address.partition(":")[2])
    web.wait_for("Running on")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{address}/add", b"", TIMEOUT) as response:
        assert response.read() == b"1"
    node.stop()


def test_the_manual_is_shown(project: Project) -> None:
    assert "raft serve" in project.raft("help", "tutorial")
    assert "raft recover" in project.raft("help", "majority")
    assert "serve" in project.raft("--help")
