"""Test that the rules in docs/go-names.md map each hashicorp/raft name to one of ours."""

import importlib
import inspect
import re
from typing import Any

import pytest

from tests.go_names import ROOT, exported_names, snake_case

pytestmark = pytest.mark.slow

ARCHITECTURE = (ROOT / "docs/architecture.md").read_text()
GO_FILES = ARCHITECTURE.partition("## From hashicorp/raft")[2].partition("\n## ")[0]
TEXT = "".join((ROOT / page).read_text() for page in ("docs/porting.md", "docs/go-names.md"))
TEXT += f"\n## Files\n{GO_FILES}"
ENUMS = ("raft.LogType", "raft.ChangeKind", "raft.RaftState", "raft.ServerSuffrage")
MODULES = (
    "raft",
    "raft.stores",
    "raft.snapshots",
    "raft.transport",
    "raft.messages",
    "raft.interfaces",
)


def exceptions() -> set[str]:
    """Return the names of the original that the page has a row for."""
    tables = TEXT.partition("### Names that differ")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`.+?`) \|", tables, re.MULTILINE)
    return {name for row in rows for name in re.findall(r"`([\w.]+)`", row)}


EXCEPTIONS = exceptions()
OURS = sorted(set(re.findall(r"`(raft(?:sqlite)?(?:\.\w+)+)`", TEXT)))
FILES = sorted(set(re.findall(r"`(examples/[\w/.]+)`", TEXT)))
MAP = re.findall(r"`([\w/]+\.py)`: ((?:`[\w.]+`(?:, )?)+)", GO_FILES)


def find(name: str) -> Any:
    """Return what a dotted name stands for; raises when there is no such thing."""
    module, rest = name, []
    while True:
        try:
            found: Any = importlib.import_module(module)
            break
        except ModuleNotFoundError:
            module, _, last = module.rpartition(".")
            rest.insert(0, last)
    for part in rest:
        found = getattr(found, part) if hasattr(found, part) else find_field(found, part)
    return found


def find_field(kind: Any, name: str) -> str:
    """Return a field that only instances have: declared, or set on `self`."""
    for base in kind.__mro__ if inspect.isclass(kind) else ():
        if name in getattr(base, "__annotations__", {}):
            return name
        if base.__module__.startswith("raft") and f"self.{name} = " in inspect.getsource(base):
            return name
    raise AttributeError(f"{kind} has no {name}")


def exists(name: str) -> bool:
    try:
        return bool(find(name) or True)
    except AttributeError:
        return False


def candidates(name: str) -> list[str]:
    """Return where the rules of the page lead somebody who knows a name."""
    owner, _, member = name.partition(".")
    if member:
        ours = {"GetRPCHeader": "header", "String": "__str__"}.get(member, snake_case(member))
        return [f"{module}.{owner}.{ours}" for module in MODULES]
    if owner.startswith("Err"):
        return [f"raft.{owner[3:]}Error"]
    guesses = [re.sub(r"^New|With(Config|Logger|Timeout)$", "", owner), snake_case(owner)]
    constant = snake_case(re.sub(r"^Log(?=[A-Z])", "", owner)).upper()
    return [
        *(f"{module}.{guess}" for module in MODULES for guess in guesses),
        *(f"{enum}.{constant}" for enum in ENUMS),
    ]


@pytest.mark.parametrize("name", exported_names())
def test_a_name_of_the_original_can_be_found(name: str) -> None:
    excepted = name in EXCEPTIONS or name.partition(".")[0] in EXCEPTIONS

    assert excepted or any(map(exists, candidates(name)))


def test_each_exception_is_a_name_of_the_original() -> None:
    assert sorted(EXCEPTIONS - set(exported_names())) == []


@pytest.mark.parametrize("name", OURS)
def test_a_name_on_the_page_exists(name: str) -> None:
    find(name)


@pytest.mark.parametrize("name", ["raft.Raft.nonesuch", "raft.Config.nonesuch", "raft.nonesuch"])
def test_a_name_that_does_not_exist_is_noticed(name: str) -> None:
    assert not exists(name)


@pytest.mark.parametrize("path", FILES)
def test_an_example_on_the_page_exists(path: str) -> None:
    assert (ROOT / path).exists()


def test_each_name_in_the_map_of_go_files_is_defined_in_its_module() -> None:
    missing = [
        f"{path}: {name}"
        for path, cell in MAP
        for name in re.findall(r"`([\w.]+)`", cell)
        for part in name.split(".")
        if not re.search(rf"\b(def|class) {part}\b", (ROOT / "raft" / path).read_text())
    ]

    assert len(MAP) > 30
    assert missing == []
