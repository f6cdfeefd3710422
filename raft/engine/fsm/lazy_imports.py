"""Resolves the lazy imports of a state machine before its first command.

An exception in `apply` is the result of that command. So a host that lacks a lazily imported
package would stay ready, and skip writes that the other hosts apply. Halting on `ImportError`
instead would let one misspelled import stop every server. An import inside a function may be
optional, so its failure only changes the name of the release (`releases/code_name.py`).

The search begins at the machine's modules, and follows their imports and global names through the
project. Installed libraries are left alone, because they may import optional packages lazily.
"""

import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib.util import resolve_name
from operator import attrgetter
from types import FunctionType, LazyImportType, MethodType, ModuleType
from weakref import WeakSet

from raft.errors import RaftError
from raft.interfaces import FSM, fsm_layers
from raft.util.bytecode import read_imports
from raft.util.imports import OWN_PACKAGES, is_being_imported

_LIBRARY_FOLDERS = ("site-packages", "dist-packages")

_resolved: WeakSet[ModuleType] = WeakSet()


def resolve_lazy_imports(fsm: FSM) -> None:
    """Import what the code of `fsm` imports lazily. Raise `RaftError` if that fails."""
    if sys.get_lazy_imports() == "all":
        _resolve_own_imports()
    names, packages = list[str](), set[str]()
    for layer in fsm_layers(fsm):
        attributes = [_module_name(each) for each in _attributes(layer)]
        names += [*(base.__module__ for base in type(layer).__mro__), *attributes]
        # The machine's own package counts even if it is installed.
        package = _package(type(layer).__module__)
        functions = (i for i in _attributes(layer) if type(i) is FunctionType)
        packages |= (
            {_package(_module_name(i)) for i in functions} if package in OWN_PACKAGES else {package}
        )
    visited: set[ModuleType] = set()
    for name in names:  # grows during the loop
        module = sys.modules.get(name)
        is_new = type(module) is ModuleType and module not in visited and module not in _resolved
        if module is not None and is_new and _is_in_project(module, packages):
            visited.add(module)
            _resolve_module(module)
            names += {_module_name(each) for each in list(vars(module).values())}
            names += _imported_modules(module)
    if not any(is_being_imported(each.__name__) for each in visited):
        _resolved.update(visited)


def _imported_modules(module: ModuleType) -> list[str]:
    """Return the modules in the global import statements of `module`, if its code can be read.

    An imported value need not lead back to its module, as with a dict of functions.
    """
    names, spec = list[str](), module.__spec__
    name, package = (spec.name, spec.parent) if spec else (module.__name__, None)
    with suppress(AttributeError, ImportError, OSError, SyntaxError):
        code = vars(module)["__loader__"].get_code(name)
        for source, _ in read_imports(code) if code else ():
            names.append(resolve_name(source, package))
    return names


def _resolve_own_imports() -> None:
    """Keep `PYTHON_LAZY_IMPORTS=all` from deferring this library's imports to a node's threads."""
    visited = set(OWN_PACKAGES)  # the packages import much that a node does not need
    while names := {i for i in sys.modules.copy() if _package(i) in OWN_PACKAGES} - visited:
        visited |= names
        for name in sorted(names):
            with suppress(RaftError):  # the node does not need a module whose extra is missing
                _resolve_module(sys.modules[name])


def _resolve_module(module: ModuleType) -> None:
    for name, value in list(vars(module).items()):
        if type(value) is LazyImportType:
            _resolve(module, name)
    for name in _pending_submodules(module):
        _resolve(module, name)


def _pending_submodules(module: ModuleType) -> list[str]:
    """Return names such as `a.b` in `lazy import a.b`, of which the global name loads only `a`."""
    names = vars(module)
    pending = [
        name
        for name in sys.lazy_modules.copy()
        if "." in name and names.get(top := _package(name)) is sys.modules.get(top, ...)
    ]
    if pending:
        with suppress(OSError, TypeError):  # the source tells whose imports they are
            source = inspect.getsource(module)
            return sorted(name for name in pending if name in source)
    return sorted(pending)


def _resolve(module: ModuleType, name: str) -> None:
    try:
        attrgetter(name)(module)
    except Exception as error:  # an import runs the user's code
        if not _is_circular(error):
            raise RaftError(
                f"{module.__name__} imports `{name}` lazily, and that fails on this host:"
                f" {type(error).__name__}: {error}. The state machine could skip commands here."
                " Install what is missing. If no command needs it, import it inside the function"
                " that does, or under TYPE_CHECKING"
            ) from error


def _is_circular(error: Exception) -> bool:
    """Return True if an import needs a name from the module that is starting the node."""
    if isinstance(error, AttributeError):
        return type(error.obj) is ModuleType and is_being_imported(error.obj.__name__)
    return isinstance(error, ImportError) and is_being_imported(error.name or "")


def _attributes(layer: FSM) -> Iterator[object]:
    """Yield what may be code that a machine was given, such as the migrations of a `SQLiteFSM`."""
    for value in list(getattr(layer, "__dict__", {}).values()):
        for each in value if type(value) is tuple else (value,):
            while type(each) in (partial, MethodType):
                each = each.func if type(each) is partial else each.__func__
            yield each


def _module_name(value: object) -> str:
    """Return the module that defines a value or its class, without running the user's code."""
    if type(value) is ModuleType:
        return value.__name__
    if type(value) is FunctionType:
        return str(value.__module__)
    name = inspect.getattr_static(value, "__module__", "")
    return name if type(name) is str else ""


def _is_in_project(module: ModuleType, own_packages: set[str]) -> bool:
    package, file = _package(module.__name__), vars(module).get("__file__") or ""
    if package in OWN_PACKAGES:
        return False
    is_installed = any(folder in file for folder in _LIBRARY_FOLDERS)
    return package in own_packages or not (is_installed or package in sys.stdlib_module_names)


def _package(name: str) -> str:
    return name.partition(".")[0]
