"""Derives the name of a release from facts, as in `3f2c1ab09d44+py3.15+sqlite3.54`.

The hash covers the statements that can affect the state machine (`code_slice.py`), and the versions
of the packages that they use. It comes from files, so that an unchanged installation has the same
name on every host, after a crash, and in a recovery script. This library is never part of it.
"""

import hashlib
import inspect
import os
import re
import sqlite3
import sys
from functools import partial
from types import FunctionType, MethodType
from typing import NamedTuple

from raft.engine.releases.code_files import Module, Project
from raft.engine.releases.code_gaps import find_inputs, find_outside_writers
from raft.engine.releases.code_slice import Slice
from raft.engine.releases.loaded_code import (
    describe_stale_code,
    find_stub,
    is_library_code,
    load_deferred_imports,
)
from raft.interfaces import FSM, VersionedFSM, fsm_layers
from raft.persistent import PersistentFSM
from raft.util.variables import read_variable

_DERIVED = re.compile(r"([0-9a-f]{12}\+)?py\d+\.\d+(\+sqlite\d+\.\d+)?|sqlite\d+\.\d+")
_WRITE_SNAPSHOT = "Write a `snapshot` and a `restore` that carry the whole state."

type _Roots = tuple[tuple[str, str], ...]  # modules, each with a top-level definition


class CodeName(NamedTuple):
    """The name of a state machine's code, and the facts that it comes from."""

    name: str  # "" if the machine gets no name
    parts: frozendict[str, str]  # a hash or version for each file, package, Python and SQLite
    unseen: tuple[str, ...]  # the code that the machine uses and the name does not cover
    advice: tuple[str, ...] = ()  # how to have that covered


# Loaded code does not change when its file does, so a result holds until a module is loaded again.
_results: dict[tuple[object, ...], tuple[CodeName, dict[str, object]]] = {}
_factory = ""


def set_factory(name: str) -> None:
    """Record the MODULE:NAME that builds this process's machine, so that its arguments count."""
    global _factory
    _factory = name


def is_derived_name(name: str) -> bool:
    """Return True if `name` has the form of a derived name, as opposed to a user's own."""
    return _DERIVED.fullmatch(name) is not None


def covers_code(name: str) -> bool:
    """Return True if `name` has a hash of the machine's code, so that every edit changes it."""
    return (found := _DERIVED.fullmatch(name)) is not None and found[1] is not None


def name_code(fsm: FSM) -> CodeName:
    """Derive the name of a machine's code.

    This also imports the project's modules that the machine would import later, so that an edit
    cannot reach a running node. Call it before the node's threads start.
    """
    layers = list(fsm_layers(fsm))
    is_sql = isinstance(layers[-1], PersistentFSM) and layers[-1]._sql_control is not None
    if stub := find_stub(layers):  # the log is its only state, so any code must replay that
        reason = f"the whole state machine, because {stub} is a stub"
        return CodeName("", frozendict(), (reason,), (_WRITE_SNAPSHOT,))
    roots = _find_roots(layers)
    # A `VersionedFSM` promises that its edits keep the old rules. It cannot promise that of Python.
    is_versioned = not is_sql and any(isinstance(each, VersionedFSM) for each in layers)
    name, parts, unseen, advice = _name_files(() if is_versioned else roots)
    python, sqlite = "{}.{}".format(*sys.version_info), "{}.{}".format(*sqlite3.sqlite_version_info)
    if roots:
        name, parts = f"{name}+py{python}", parts | {"Python": python}
    if is_sql:
        name, parts = f"{name}+sqlite{sqlite}", parts | {"SQLite": sqlite}
    return CodeName(name.lstrip("+"), parts, unseen, advice)


def _find_roots(layers: list[FSM]) -> _Roots:
    """Return the application's definitions from which all of the machine's code is reached."""
    code: list[object] = [type(each) for each in layers]
    given = getattr(layers[-1], "__dict__", {})
    if isinstance(layers[-1], PersistentFSM) and layers[-1]._sql_control is not None:
        code += [given["_apply"], *filter(callable, given["_migrations"])]
    else:  # a module or a namespace may serve as a machine
        code += [given[each] for each in ("apply", "snapshot", "restore") if each in given]
    roots = []
    for each in code:
        while isinstance(each, partial):
            each = each.func
        if isinstance(each, MethodType):
            each = each.__self__
        if isinstance(each, FunctionType) or hasattr(each, "__wrapped__"):
            each = inspect.unwrap(each)  # type: ignore[arg-type]  # it need not be callable
        definition = each if isinstance(each, FunctionType | type) else type(each)
        if not is_library_code(definition.__module__):
            roots.append((definition.__module__, definition.__qualname__.partition(".")[0]))
    return tuple(dict.fromkeys(roots))


def _name_files(roots: _Roots) -> CodeName:
    factories = {i.partition(":")[0] for i in (_factory, read_variable(os.environ, "RAFT_APP"))}
    modules = tuple(sorted(factories - {"", "__main__"}))  # a script's `__main__` differs
    key = roots, os.environ.get("DJANGO_SETTINGS_MODULE", ""), modules
    result, loaded = _results.get(key, (None, {}))
    if result is None or any(_identity(name) is not each for name, each in loaded.items()):
        result, names = _analyze(*key)
        _results[key] = result, {each: _identity(each) for each in names if each in sys.modules}
    return result


def _identity(name: str) -> object:
    """Return an object that is replaced when a module is imported again or reloaded."""
    module = sys.modules.get(name)
    return getattr(module, "__spec__", None) or module


def _analyze(
    roots: _Roots, settings: str, factories: tuple[str, ...]
) -> tuple[CodeName, list[str]]:
    """Return the hash of the project's code with its parts, and the modules that it covers."""
    names = [name for name, _ in roots]
    project = Project(names)
    starts = [(project.find(module) or Module(module), name) for module, name in roots]
    # The first module may be `__main__` or imported, and each host may have a settings module.
    anonymous = {module for module, _ in starts} | {settings and project.find(settings)}
    try:
        code = Slice(project, starts, settings, factories)
        texts = {scope: text for scope in code.modules if (text := code.describe(scope))}
    except RecursionError:
        reason = "the whole state machine, because an expression in its files is nested too deeply"
        return CodeName("", frozendict(), (reason,), ("Split that expression.",)), names
    # Such a host would raise where the others write, so it must not count as the same release.
    parts = {f"the import of {each}": "fails" for each in load_deferred_imports(code, settings)}
    facts = list(parts)
    for scope, text in texts.items():
        module = code.modules[scope]
        if stale := describe_stale_code(code, scope):
            edited = f"{module.label}, which was edited after this process had imported it"
            code.unseen[edited] = "Restart this node."
        parts[module.label] = _hash(text + stale)
        facts.append(f"{'' if module in anonymous else module.name} {parts[module.label]}")
    libraries = set(code.libraries)
    if project.find("zoneinfo") in libraries and (time_zones := project.find("tzdata")):
        libraries.add(time_zones)
    for distribution in {each for library in libraries for each in library.distributions}:
        package, version, *_ = distribution.lower().split("-")
        label = f"package {package.replace('.', '_')}"
        parts[label] = ".".join(version.partition("+")[0].split(".")[:2])  # without the patch level
        facts.append(f"{label} {parts[label]}")
    name = _hash("\n".join(sorted(facts))) if facts else ""
    names += [code.modules[each].name for each in texts]
    unseen = code.unseen | find_inputs(code)
    unseen |= find_outside_writers(code, [module for module, _ in starts])
    advice = tuple(dict.fromkeys(unseen.values()))
    return CodeName(name, frozendict(sorted(parts.items())), tuple(sorted(unseen)), advice), names


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:12]
