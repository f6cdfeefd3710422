"""Lets a node start in the middle of a test, as if nothing were patched.

A node consists of this library and the standard library. So it is enough to compare their modules
and classes with copies from before the tests, whichever tool has made the patches.
"""

import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType, SimpleNamespace

_LIBRARY = {"raft", "raftsqlite"}
_MISSING = sentinel("_MISSING")

Namespaces = dict[object, dict[str, object]]  # the attributes of modules and classes


def _modules(packages: set[str]) -> list[ModuleType]:
    loaded: dict[str, object] = dict(sys.modules)  # an entry may be None, or any other object
    found = [each for name, each in loaded.items() if name.split(".")[0] in packages]
    return [each for each in found if isinstance(each, ModuleType)]


def copy_namespaces() -> Namespaces:
    """Copy this library, and the standard packages that it imports. Too slow for every test."""
    imported = [each for module in _modules(_LIBRARY) for each in vars(module).copy().values()]
    names = {each.__name__ for each in imported if type(each) is ModuleType}
    names |= {each.__module__ for each in imported if type(each) is type}
    packages = {name.split(".")[0] for name in [*names, "builtins"]} & sys.stdlib_module_names
    modules = _modules(packages | _LIBRARY)
    values = [each for module in modules for each in vars(module).copy().values()]
    classes = [each for each in values if issubclass(type(each), type)]
    # A deprecated stand-in, such as `typing._UnionGenericAlias`, claims to equal another class.
    classes = [each for each in classes if _is_compared_by_identity(each)]
    return {owner: vars(owner).copy() for owner in [*modules, *classes]}


def _is_compared_by_identity(value: object) -> bool:
    compare: object = type(value).__eq__
    return compare is object.__eq__


@contextmanager
def without_patches(originals: Namespaces, *, is_test_thread: bool) -> Iterator[None]:
    """Undo the patches during the block, and keep routine messages out of the test's log."""
    patched = {i: _patched(i, before) for i, before in originals.items() if vars(i) != before}
    with ExitStack() as undo:
        if is_test_thread:
            for owner, attributes in patched.items():
                for name, original in attributes.items():
                    _replace(undo, owner, name, original)
            undo.callback(logging.disable, disabled := logging.root.manager.disable)
            logging.disable(max(disabled, logging.INFO))
        else:
            # The test may be running, and must not lose a patch, or get back one that it has
            # ended. So only this library's imports change, to unpatched copies of the modules.
            for module in _modules(_LIBRARY):
                for name, value in vars(module).copy().items():
                    if type(value) is ModuleType and patched.get(value):
                        unpatched = SimpleNamespace(**vars(value) | patched[value])
                        _replace(undo, module, name, unpatched)
        yield


def _patched(owner: object, before: dict[str, object]) -> dict[str, object]:
    """Return the original of each replaced attribute. Private variables change by themselves."""
    now = vars(owner).copy()
    if isinstance(owner, type):  # the patch of an inherited method adds an attribute
        before = dict.fromkeys(now, _MISSING) | before
    return {
        name: original
        for name, original in before.items()
        if now.get(name, _MISSING) is not original and (callable(original) or name[:1] != "_")
    }


def _replace(undo: ExitStack, owner: object, name: str, value: object) -> None:
    undo.callback(_assign, owner, name, vars(owner).get(name, _MISSING))
    _assign(owner, name, value)


def _assign(owner: object, name: str, value: object) -> None:
    if value is _MISSING:
        delattr(owner, name)
    else:
        setattr(owner, name, value)
