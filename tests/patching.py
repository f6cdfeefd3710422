"""Patch the library, either in a copy of the source tree or in the memory of this process.

The mutation tests (`tests/faults/mutants`) use copies, and the seeded bugs
(`tests/faults/simulation/bugs`) use `inject`.
"""

import ast
import importlib
import inspect
import os
import queue
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from types import CodeType
from typing import Protocol

ROOT = Path(__file__).resolve().parents[1]
PARTS = ("raft", "raftsqlite", "tests", "examples", "docs")
SETTINGS = ("pyproject.toml",)
AT_ONCE = 2  # default number of source tree copies that run jobs in parallel


class WrongCheckError(Exception):
    """The check itself is broken, so its result is invalid. The message says what to fix."""


class Edit(Protocol):
    """A modification of one source file."""

    @property
    def file(self) -> str:
        """Return the file's path, relative to the repository root."""

    def apply_to(self, text: str) -> str:
        """Return the file's contents, `text`, with this edit applied."""


@dataclass(frozen=True)
class Change:
    """A text replacement inside one function, which is located by name.

    `function` is a suffix of the function's dotted name, such as `RaftLog.reload`. `old` must occur
    in the function exactly once, ignoring differences in whitespace between words.
    """

    function: str
    old: str
    new: str

    @property
    def file(self) -> str:
        """Return the path of the file that defines the function."""
        return _locate(self.function)[1]

    def apply_to(self, text: str) -> str:
        """Return the file's contents, `text`, with the replacement applied."""
        inside = re.sub(r"(?<=\S)\s+(?=\S)", "\0", _without_comments(self.old))
        pattern = re.escape(inside).replace("\0", r"\s+")
        before, body, after = _cut_out(text, self.function)
        body = _without_comments(body)
        changed, count = re.subn(pattern, lambda _: self.new, body)
        if count != 1 or changed == body:
            raise WrongCheckError(
                f"{self.function}: {self.old!r}\nstands there {count} times, not once, or changes"
                " nothing"
            )
        return before + changed + after

    def check(self) -> None:
        """Raise `WrongCheckError` unless this change applies to the current sources."""
        self.apply_to((ROOT / self.file).read_text())


def inject(changes: Sequence[Change]) -> None:
    """Apply `changes` to the loaded functions, for the rest of this process's life.

    Each function keeps its identity, so dispatch tables and imported names see the change too.
    """
    texts = {change.file: (ROOT / change.file).read_text() for change in changes}
    for change in changes:
        texts[change.file] = change.apply_to(texts[change.file])
    for change in changes:
        name, file = _locate(change.function)
        target = importlib.import_module(file.removesuffix(".py").replace("/", "."))
        code = compile(texts[file], f"<changed {file}>", "exec")
        for part in name.removeprefix(f"{target.__name__}.").split("."):
            target = inspect.unwrap(vars(target)[part])
            code = _inner_code(code, part)
            if not inspect.isclass(target):
                break  # a nested function is part of the code of the outer one
        getattr(target, "fget", target).__code__ = code


def _inner_code(code: CodeType, name: str) -> CodeType:
    """Return the code of a definition. That of a generic one is inside a scope of its own."""
    names = name, f"<generic parameters of {name}>"
    [inner] = (c for c in code.co_consts if isinstance(c, CodeType) and c.co_name in names)
    return inner if inner.co_name == name else _inner_code(inner, name)


@cache
def _locate(function: str) -> tuple[str, str]:
    """Return the full dotted name and the file path of a function."""
    found = [(name, file) for name, file in _functions() if name.endswith(f".{function}")]
    if len(found) != 1:
        raise WrongCheckError(f"{len(found)} functions are called {function}, not one")
    return found[0]


def _without_comments(code: str) -> str:
    """Remove comments, so that rewording one does not invalidate a change."""
    return re.sub(r"(?m)^ *# .*\n|  # .*$", "", code)


@cache
def _functions() -> tuple[tuple[str, str], ...]:
    """Return the dotted name and the file path of every function in the `raft` package."""
    found = []
    for path in sorted((ROOT / "raft").rglob("*.py")):
        file = path.relative_to(ROOT)
        module = ".".join(file.with_suffix("").parts)
        found += [(module + name, str(file)) for name, _, _ in _spans(path.read_text())]
    return tuple(found)


@cache
def _spans(text: str) -> list[tuple[str, int, int | None]]:
    """Return each function's name, such as `.Log.save`, and the bounds of its slice of lines."""
    found = _definitions(ast.parse(text), "")
    return [(name, node.lineno - 1, node.end_lineno) for name, node in found]


def _definitions(tree: ast.AST, inside: str) -> Iterator[tuple[str, ast.FunctionDef]]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            name = f"{inside}.{node.name}"
            if isinstance(node, ast.FunctionDef):
                yield name, node
            yield from _definitions(node, name)


def _cut_out(text: str, function: str) -> tuple[str, str, str]:
    """Split source text into the part before `function`, the function, and the part after it."""
    lines = text.splitlines(keepends=True)
    module = function.rpartition(".")[0]  # for a top-level function, this is the module name
    for inside in ("", f".{module}"):
        for name, begin, end in _spans(text):
            if (inside + name).endswith(f".{function}"):
                return "".join(lines[:begin]), "".join(lines[begin:end]), "".join(lines[end:])
    raise WrongCheckError(f"there is no function {function}")


class Workshop:
    """A private copy of the source tree, in which edits are applied and reverted."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        # Each write gets a new mtime, so that Python never runs stale bytecode.
        self._stamp = 1_000_000_000
        for part in PARTS:
            shutil.copytree(
                ROOT / part, folder / part, ignore=shutil.ignore_patterns("__pycache__")
            )
        for name in SETTINGS:
            shutil.copy(ROOT / name, folder / name)
        found = self.python("-c", "import raft; print(raft.__file__)").stdout.strip()
        if not Path(found).is_relative_to(folder):
            raise WrongCheckError(f"the tests would run {found}, not the copy's code")

    @contextmanager
    def changed(self, changes: Sequence[Edit]) -> Iterator[None]:
        """Apply `changes` for the duration of the block, then restore the original files."""
        paths = [self._folder / change.file for change in changes]
        originals = {path: path.read_text() for path in paths}
        texts = dict(originals)
        for path, change in zip(paths, changes, strict=True):
            texts[path] = change.apply_to(texts[path])
        try:
            self._write(texts)
            yield
        finally:
            self._write(originals)

    def _write(self, texts: dict[Path, str]) -> None:
        for path, text in texts.items():
            self._stamp += 1
            path.write_text(text)
            os.utime(path, (self._stamp, self._stamp))

    def python(
        self, *arguments: str, timeout: float | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run Python in this copy of the tree. May raise `subprocess.TimeoutExpired`."""
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self._folder,
            env=os.environ | {"PYTHONPATH": str(self._folder)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout,
            check=False,
        )


def try_all[Job, Outcome](
    jobs: Sequence[Job],
    attempt: Callable[[Workshop, Job], Outcome],
    prepare: Callable[[Workshop], None] = lambda _: None,
    at_once: int = AT_ONCE,
) -> Iterator[Outcome]:
    """Run `attempt` for each job, `at_once` jobs in parallel, and yield the results in order.

    `prepare` is called once for each copy of the tree. The first `WrongCheckError` cancels the
    remaining jobs and is re-raised.
    """
    shops: queue.SimpleQueue[Workshop] = queue.SimpleQueue()

    def work(job: Job) -> Outcome:
        shop = shops.get()
        try:
            return attempt(shop, job)
        finally:
            shops.put(shop)

    with tempfile.TemporaryDirectory(prefix="workshop-") as folder:
        for number in range(at_once):
            shop = Workshop(Path(folder).resolve() / str(number))
            prepare(shop)
            shops.put(shop)
        with ThreadPoolExecutor(at_once) as pool:
            try:
                yield from pool.map(work, jobs)
            except WrongCheckError:
                pool.shutdown(cancel_futures=True)
                raise
