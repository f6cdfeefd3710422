"""Imports small projects into this process, and removes them again."""

import importlib
import sys
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from types import ModuleType

from raft.engine.releases.code_name import CodeName, name_code, set_factory

_numbers = count()


def machine(result: str = "1") -> str:
    """Return the source of a machine whose `apply` returns an expression."""
    return f"""
class Store:
    rate = 1

    def __init__(self, start=0):
        self.data = {{"start": start}}

    def apply(self, log):
        return {result}

    def snapshot(self):
        return repr(self.data).encode()

    def restore(self, reader):
        self.data = reader.read()
"""


def write(folder: Path, files: Mapping[str, str]) -> None:
    for name, source in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(textwrap.dedent(source))


@contextmanager
def importing(*folders: Path) -> Iterator[None]:
    """Put folders on the path, and then forget the modules that came from them.

    Modules of the same names that earlier tests have imported are hidden meanwhile.
    """
    names = {each.stem for folder in folders if folder.is_dir() for each in folder.iterdir()}
    names -= {"raft", "raftsqlite", "__main__", *sys.stdlib_module_names}
    hidden = {i: sys.modules.pop(i) for i in list(sys.modules) if i.partition(".")[0] in names}
    known, path, had_no_cache = set(sys.modules), sys.path[:], sys.dont_write_bytecode
    sys.path[:0], sys.dont_write_bytecode = map(str, folders), True
    set_factory("")
    try:
        yield
    finally:
        added = {name: vars(sys.modules[name]) for name in sys.modules.keys() - known}
        places = {
            name: f"{each.get('__file__')} {each.get('__path__')}" for name, each in added.items()
        }
        for name, place in places.items():
            if any(str(each) in place for each in folders):
                del sys.modules[name]
        for entry in list(sys.path_importer_cache):
            if entry.startswith(tuple(map(str, folders))):
                del sys.path_importer_cache[entry]
        sys.path[:], sys.dont_write_bytecode = path, had_no_cache
        sys.modules.update(hidden)


@contextmanager
def project(base: Path, files: Mapping[str, str], main: str = "kv") -> Iterator[ModuleType]:
    """Write a project into a new folder, and yield its main module."""
    folder = base / f"project-{next(_numbers)}"
    write(folder, files)
    with importing(folder, folder / "site-packages"):
        yield importlib.import_module(main)


def name_of(base: Path, files: Mapping[str, str], main: str = "kv") -> CodeName:
    """Name the machine that the main module's `make` returns, or else its `Store`."""
    with project(base, files, main) as module:
        return name_code(getattr(module, "make", getattr(module, "Store", None))())


def installed(name: str, version: str, module: str = "", source: str = "") -> dict[str, str]:
    """Return the files of an installed package."""
    path = f"{module or name}/__init__.py"
    return {
        f"site-packages/{path}": source or f"def helper(*_): return {version!r}",
        f"site-packages/{name}-{version}.dist-info/RECORD": f"{path},,\n",
    }
