"""Python defers annotations, so only a tool that reads them would find one that is broken."""

import importlib
import inspect
import sys
from annotationlib import get_annotations
from functools import cached_property
from pathlib import Path
from types import FunctionType, ModuleType
from typing import TypeAliasType

import pytest

ROOT = Path(__file__).parents[2]


def definitions(module):
    """Return a module, and the classes, functions and aliases that it defines."""
    found = [module]
    for owner in found:  # grows during the loop
        for member in list(vars(owner).values()) if isinstance(owner, ModuleType | type) else ():
            if type(member) in (property, cached_property):
                member = member.fget if type(member) is property else member.func
            if inspect.getattr_static(member, "__wrapped__", None) and callable(member):
                member = inspect.unwrap(member)
            member = member.__func__ if type(member) is classmethod else member
            is_definition = issubclass(type(member), type | FunctionType | TypeAliasType)
            if is_definition and member.__module__ == module.__name__ and member not in found:
                found.append(member)
    return found


def failures(module):
    for each in definitions(module):
        try:
            each.__value__ if type(each) is TypeAliasType else get_annotations(each)
        except (NameError, TypeError, AttributeError, ImportError) as error:
            yield f"{module.__name__}: {getattr(each, '__qualname__', each.__name__)}: {error}"


@pytest.mark.slow
def test_every_annotation_of_the_library_can_be_evaluated():
    paths = [*ROOT.glob("raft/**/*.py"), *ROOT.glob("raftsqlite/**/*.py")]
    names = {".".join(path.relative_to(ROOT).with_suffix("").parts) for path in paths}
    names.remove("raft.__main__")
    if sys.platform != "win32":
        names.remove("raft.util.system_windows")
    modules = [importlib.import_module(i.removesuffix(".__init__")) for i in sorted(names)]

    assert [failure for module in modules for failure in failures(module)] == []


@pytest.mark.parametrize(
    "source",
    [
        "def f(x: Missing): ...",
        "type Alias = Missing",
        "class A:\n    def list(self) -> list[int]: ...",
        "class A:\n    @property\n    def f(self) -> Missing: ...",
        "class A:\n    @classmethod\n    def f(cls) -> Missing: ...",
    ],
)
def test_a_broken_annotation_is_found(source):
    exec(source, vars(module := ModuleType("sample")))

    assert len(list(failures(module))) == 1
