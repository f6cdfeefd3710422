"""Hashes the code of a state machine, so that a node notices an edit between two starts.

It covers the module of the machine's class, and the project's modules that this imports, also
indirectly. It ignores comments, formatting, the version of Python, installed libraries, data files,
dynamic imports, and code that is only passed to the machine, as to a plain `SQLiteFSM`.

The hash is the CRC-32 of the dumped syntax trees. It is stored, so its definition must never
change. Parsing a large project takes seconds, and a cache therefore keeps a summary of each file.
That cache, `raft.code` in the node's folder, may be deleted.
"""

import ast
import hashlib
import json
import os
import sys
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from raft.util.files import open_file, read_file

NO_SOURCE = sys.version_info.minor  # the hash of a class whose source cannot be read
OWN_PACKAGES = ("raft", "raftsqlite")
_LIBRARY_FOLDERS = ("site-packages", "dist-packages")
_MIN_CACHED_BYTES = 200_000  # of dumped trees; a smaller project is parsed quickly enough
_MAX_CACHE_BYTES = 16 << 20  # so that a damaged file is not read into memory whole


class _Summary(NamedTuple):
    checksum: int  # this and the size are those of the file's dumped tree
    size: int
    imports: list[str]


# The hashes of the trees and of the text. An imported class does not change when its files do.
_hashes: dict[type, tuple[int, int]] = {}


def hash_code(kind: type, cache: Path | None = None) -> int:
    """Hash the version of Python, a class's module, and the modules of its project that it imports.

    Only the files are read, so the result does not depend on what else this process has imported.
    """
    return _hash_project(kind, cache)[0]


def hash_text(kind: type, cache: Path | None = None) -> int:
    """Hash the bytes of the same files, which do not change with the version of Python."""
    return _hash_project(kind, cache)[1]


def _hash_project(kind: type, cache: Path | None) -> tuple[int, int]:
    if kind in _hashes:
        return _hashes[kind]
    known: dict[str, _Summary] = {}
    if cache is not None:
        with suppress(OSError, zlib.error):  # zlib's checksum detects a torn write
            stored = json.loads(zlib.decompress(read_file(cache, _MAX_CACHE_BYTES)))
            known = {key: _Summary(*fields) for key, fields in stored.items()}
    checksum, text_checksum, found = NO_SOURCE, 0, dict[str, _Summary]()
    for key, summary, source in _summarize_project(kind, known):
        found[key], text_checksum = summary, zlib.crc32(source, text_checksum)
        # A CRC is linear, so this equals `crc32(dumped_tree, checksum)`.
        zeros = bytes(summary.size)
        checksum = summary.checksum ^ zlib.crc32(zeros, checksum) ^ zlib.crc32(zeros)
    is_large = sum(each.size for each in found.values()) >= _MIN_CACHED_BYTES
    if cache is not None and is_large and found != known:
        flags = os.O_WRONLY | os.O_CREAT
        with suppress(OSError), open(open_file(cache, flags), "wb") as file:
            file.write(zlib.compress(json.dumps(found).encode(), 1))
            file.truncate()
    return _hashes.setdefault(kind, (checksum, text_checksum))


def _summarize_project(
    kind: type, known: dict[str, _Summary]
) -> Iterator[tuple[str, _Summary, bytes]]:
    """Yield each file's cache key, summary and text. Parse only those that are not `known`."""
    module = sys.modules.get(kind.__module__)
    if not (file := getattr(module, "__file__", None)):
        return
    package = [name for name in (getattr(module, "__package__", "") or "").split(".") if name]
    root = Path(file).absolute().parents[len(package)]
    paths = [Path(file).absolute().relative_to(root).as_posix()]  # grows during the loop
    is_installed, seen = root.name in _LIBRARY_FOLDERS, set[str]()
    for path in paths:
        with suppress(OSError, SyntaxError, ValueError, RecursionError):
            source = (root / path).read_bytes()
            key = hashlib.sha256(os.fsencode(f"{sys.version} {path}\0") + source).hexdigest()
            summary = known.get(key) or _summarize(source, path.split("/")[:-1])
            yield key, summary, source
            for name in summary.imports:
                top = name.partition("/")[0]
                is_library = top in OWN_PACKAGES or (is_installed and [top] != package[:1])
                if name not in seen and not is_library:
                    seen.add(name)
                    files = f"{name}.py", f"{name}/__init__.py"
                    paths += [i for i in files if os.path.isfile(f"{root}/{i}") and i not in paths]


def _summarize(source: bytes, package: list[str]) -> _Summary:
    tree = ast.parse(source)
    dump = ast.dump(tree).encode()
    imports = ["/".join(parts) for parts in _imported_names(tree, package) if parts]
    return _Summary(zlib.crc32(dump), len(dump), imports)


def _imported_names(tree: ast.AST, package: list[str]) -> Iterator[list[str]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (each.name.split(".") for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) + 1 - node.level] if node.level else []
            base += node.module.split(".") if node.module else []
            yield base
            yield from ([*base, each.name] for each in node.names)
