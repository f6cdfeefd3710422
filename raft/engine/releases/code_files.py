"""Finds and reads the modules of a project, and the versions of packages, without importing them.

Parsing is the slow part of naming code. So a regular expression first tells what a file imports and
which names of other files it mentions, and most files are never parsed.
"""

import hashlib
import marshal
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import decode_source, find_spec
from itertools import accumulate
from pathlib import Path
from types import CodeType
from typing import Any

from raft.util.bytecode import describe_code, nested_code, read_imports
from raft.util.imports import OWN_PACKAGES

_STANDARD_FOLDER = os.path.dirname(os.path.realpath(os.__file__))
# A fixed list, because a scratch file or a recovery script must not change the name.
_PROGRAMS = ("app", "asgi", "main", "server", "wsgi")
_PYC_HEADER_BYTES = 16  # they include the time of the source file
_COMMENT_OR_STRING = re.compile(
    r"#.*"
    r'|"""[^"\\]*+(?:(?:\\(?s:.)|"(?!""))[^"\\]*+)*+"""|"[^"\\\n]*+(?:\\(?s:.)[^"\\\n]*+)*+"'
    r"|'''[^'\\]*+(?:(?:\\(?s:.)|'(?!''))[^'\\]*+)*+'''|'[^'\\\n]*+(?:\\(?s:.)[^'\\\n]*+)*+'"
)
# An assignment to an attribute, a call of `setattr` or `register`, or an import under another name.
_WRITE = re.compile(
    r"\b\w++(?:(?:\.\w++)++(?: *+(?:[-+*/|&%^]*+|<<|>>|,[\w., ]++)=(?!=)|(?<=\.register))"
    r"|(?<=setattr)\(\s*+[\w.]++| ++as\b)"
)
_IMPORT = re.compile(r"(?:from\b *([.\w]+) +import|import)\b *(\([^)]*\)|[^;\n]*)")


@dataclass(eq=False)
class Module:
    """A file of the project, a namespace package, or a whole library."""

    name: str
    package: str = ""  # the base of its relative imports
    file: str = ""
    folders: tuple[str, ...] = ()  # where its submodules are
    loader: Any = None
    is_library: bool = False
    distributions: tuple[str, ...] = ()  # of a library, such as "flask-3.1.2"

    @property
    def label(self) -> str:
        """The path of the file, relative to the project."""
        return "/".join(filter(None, [*self.package.split("."), os.path.basename(self.file)]))

    @property
    def root(self) -> Path:
        """The folder that has its top-level module or package."""
        return Path(os.path.realpath(self.file.removesuffix(self.label)))

    @property
    def is_compiled(self) -> bool:
        return self.file.endswith((".pyc", ".so", ".pyd"))

    @cached_property
    def text(self) -> str | None:
        """The source code, or None if it cannot be read.

        For a compiled file, this is a program that has its hash and its imports.
        """
        if not self.file:
            return "" if self.folders else None
        try:
            read = getattr(self.loader, "get_data", None)  # which can also read from a zip file
            data = read(self.file) if read else Path(self.file).read_bytes()
            return _stand_in(self.file, data) if self.is_compiled else decode_source(data)
        except OSError, ImportError, SyntaxError, ValueError, EOFError:
            return None

    def scan(self) -> tuple[list[str], set[str]]:
        """Return the modules that the file may import, and the names that it may take from them.

        The names include "*" for a star import, "def f" for each function `f` of its own, and
        "x =" if it may assign to `x`, or to an attribute of `x`.
        """
        code = _COMMENT_OR_STRING.sub('""', self.text or "").replace("\\\n", " ")
        modules = [self.package]
        words = set(re.findall(r"\.(\w+)", code)) | set(re.findall(r"def \w+", code))
        words.update(f"{each} =" for each in re.findall(r"\w+", " ".join(_WRITE.findall(code))))
        for source, names in _IMPORT.findall(code):
            imported = re.findall(r"[\w.*]+", names)
            base = absolute_name(source, self.package)
            modules += [base, *(f"{base}.{each}" if source else each for each in imported)]
            words.update(imported, source.split("."))
        parts = [each.split(".") for each in modules]
        return [".".join(i[: end + 1]) for i in parts for end in range(len(i)) if all(i)], words


def is_standard_file(name: str, file: str) -> bool:
    """Return True for a module of the standard library, but not for a project's namesake."""
    if name not in sys.stdlib_module_names:
        return False
    return not file or os.path.realpath(file).startswith(_STANDARD_FOLDER)


def absolute_name(name: str, package: str) -> str:
    """Return the module that a name such as `..prices` means inside `package`."""
    rest = name.lstrip(".")
    level, parents = len(name) - len(rest), package.split(".")
    base = parents[: len(parents) + 1 - level] if level else []
    return ".".join(filter(None, [*base, rest]))


def _stand_in(file: str, data: bytes) -> str:
    lines = list[str]()
    if file.endswith(".pyc"):
        code: CodeType = marshal.loads(data[_PYC_HEADER_BYTES:])
        data = describe_code(code).encode()
        for source, names in (i for each in nested_code(code) for i in read_imports(each)):
            imports = [f"from {source} import {each}" for each in names] or [f"import {source}"]
            lines += [i if i.endswith("*") else f"{i} as _{len(lines)}" for i in imports]
    return "\n".join([*lines, f"_code = {hashlib.sha256(data).hexdigest()!r}"])


class Project:
    """The modules that a machine can import. Its own package counts even if it is installed."""

    def __init__(self, own_modules: Iterable[str]) -> None:
        self._by_name: dict[str, Module | None] = {}
        self._by_file: dict[str, Module] = {}  # a script may also be imported under its name
        self._own_packages = {each.partition(".")[0] for each in own_modules}
        self._own_distributions: set[Path] = set()
        for name in own_modules:
            self.find(name)

    def find(self, name: str) -> Module | None:
        """Return a module, or the library that it belongs to, or None if there is none."""
        if name not in self._by_name:
            self._by_name[name] = self._locate(name)
        return self._by_name[name]

    def find_own(self, names: Iterable[str]) -> list[Module]:
        """Return those of the modules that exist, and are not part of a library."""
        return [each for each in map(self.find, names) if each and not each.is_library]

    def find_programs(self, module: Module) -> list[Module]:
        """Return the files such as `main.py` in the folder of a module, and in those above it."""
        packages = list(accumulate(module.package.split("."), "{}.{}".format))
        inner = [f"{i}.{each}" for i in packages if i for each in (*_PROGRAMS, "__main__")]
        found = self.find_own([*_PROGRAMS, *inner])
        return [each for each in found if each.file and each.root == module.root]

    def _locate(self, name: str) -> Module | None:
        parent = self.find(name.rpartition(".")[0]) if "." in name else None
        if parent is not None and parent.is_library:
            return parent
        if name in OWN_PACKAGES:
            return Module(name, is_library=True)
        if (spec := _find_spec(name, parent)) is None:
            return None
        file = spec.origin or ""
        path = os.path.realpath(file) if os.path.dirname(file) else ""
        if is_standard_file(name, path):
            return Module(name, is_library=True)
        folders = tuple(spec.submodule_search_locations or ())
        if path and not (parent and parent.file):
            owners = _find_distributions(name, Path(file).parent if folders else Path(file))
            if name.partition(".")[0] in self._own_packages:
                self._own_distributions.update(owners)
            elif owners and self._own_distributions.isdisjoint(owners):
                return Module(name, is_library=True, distributions=tuple(i.stem for i in owners))
        module = Module(name, spec.parent or "", file, folders, spec.loader)
        return self._by_file.setdefault(path, module) if path else module


def _find_spec(name: str, parent: Module | None) -> ModuleSpec | None:
    with suppress(Exception):  # a finder is foreign code
        if (loaded := sys.modules.get(name)) is not None:
            names = object.__getattribute__(loaded, "__dict__")  # a lazy module stays unloaded
            script = ModuleSpec(name, names.get("__loader__"), origin=names.get("__file__"))
            return names.get("__spec__") or script
        if "." not in name:
            return find_spec(name)
        # With the full name, the search for a namespace package needs its parent to be imported.
        folders = list(parent.folders) if parent else []
        if spec := PathFinder.find_spec(name.rpartition(".")[2], folders):
            spec.name = name
            return spec
    return None


def _find_distributions(name: str, path: Path) -> list[Path]:
    """Return the metadata folders of the published packages that have installed a module."""
    root = path.parents[name.count(".")]
    try:
        entries = sorted(os.listdir(root))
    except OSError:
        return []
    folders = [root / each for each in entries if re.fullmatch(r".+-.+\.(dist|egg)-info", each)]
    owners = [each for each in folders if each.name.lower().startswith(f"{name.lower()}-")]
    owners = owners or list(_find_by_contents(folders, name, path.relative_to(root).as_posix()))
    # The version of a package that was installed from a checkout does not identify its code.
    is_checkout = any(re.search('"(dir|vcs)_info"', _read(i / "direct_url.json")) for i in owners)
    return [] if is_checkout else owners


def _find_by_contents(folders: list[Path], name: str, path: str) -> Iterator[Path]:
    for folder in folders:
        record = "\n" + _read(folder / "RECORD")
        is_recorded = f"\n{path}/" in record or f"\n{path}," in record
        if is_recorded or name in _read(folder / "top_level.txt").split():
            yield folder


def _read(path: Path) -> str:
    try:
        return path.read_text("utf-8", "replace")
    except OSError:
        return ""
