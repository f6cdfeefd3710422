"""Trying changes of the sources: a copy of the tree, in which one change at a time is made.

Shared by the mutants (`tests/faults/mutants`) and the seeded bugs (`tests/faults/simulation/bugs`).
"""

from __future__ import annotations

import ast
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
from typing import Protocol, TypeVar

ROOT = Path(__file__).resolve().parents[1]
PARTS = ("raft", "raftsqlite", "tests")
SETTINGS = ("pyproject.toml",)
AT_ONCE = 2  # copies that work side by side, unless told otherwise

Job = TypeVar("Job")
Outcome = TypeVar("Outcome")


class WrongCheckError(Exception):
    """The check cannot be trusted; the message names what to mend."""


class Edit(Protocol):
    """A change of one file."""

    @property
    def file(self) -> str:
        """Return the file's path in the tree."""

    def apply_to(self, text: str) -> str:
        """Return the file's text with the change made."""


@dataclass(frozen=True)
class Change:
    """One change of one function, in whatever file that is.

    `function` is the end of its dotted name: `RaftLog.reload`, `strangers.is_known`. `old` stands
    in it exactly once, however its lines are broken.
    """

    function: str
    old: str
    new: str

    @property
    def file(self) -> str:
        """Return where the function is."""
        files = [file for name, file in _functions() if name.endswith(f".{self.function}")]
        if len(files) != 1:
            raise WrongCheckError(f"{len(files)} functions are called {self.function}, not one")
        return files[0]

    def apply_to(self, text: str) -> str:
        """Return the file's text with the change made."""
        inside = re.sub(r"(?<=\S)\s+(?=\S)", "\0", self.old)
        pattern = re.escape(inside).replace("\0", r"\s+")
        before, body, after = _cut_out(text, self.function)
        changed, count = re.subn(pattern, lambda _: self.new, body)
        if count != 1 or changed == body:
            raise WrongCheckError(
                f"{self.function}: {self.old!r}\nstands there {count} times, not once, or changes"
                " nothing"
            )
        return before + changed + after

    def check(self) -> None:
        """Raise unless the change fits the sources as they are."""
        self.apply_to((ROOT / self.file).read_text())


@cache
def _functions() -> tuple[tuple[str, str], ...]:
    """Return the dotted name and the file of each function in `raft`."""
    found = []
    for path in sorted((ROOT / "raft").rglob("*.py")):
        file = path.relative_to(ROOT)
        module = ".".join(file.with_suffix("").parts)
        names = [name for name, _ in _definitions(ast.parse(path.read_text()), module)]
        found += [(name, str(file)) for name in names]
    return tuple(found)


def _definitions(tree: ast.AST, inside: str) -> Iterator[tuple[str, ast.FunctionDef]]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            name = f"{inside}.{node.name}"
            if isinstance(node, ast.FunctionDef):
                yield name, node
            yield from _definitions(node, name)


def _cut_out(text: str, function: str) -> tuple[str, str, str]:
    """Return what is before a function, the function, and what is after it."""
    lines = text.splitlines(keepends=True)
    module = function.rpartition(".")[0]  # of one that is in no class, only its file's name
    for inside in ("", f".{module}"):
        for name, node in _definitions(ast.parse(text), inside):
            if name.endswith(f".{function}"):
                begin, end = node.lineno - 1, node.end_lineno
                return "".join(lines[:begin]), "".join(lines[begin:end]), "".join(lines[end:])
    raise WrongCheckError(f"there is no function {function}")


class Workshop:
    """A copy of the tree, in a folder of its own, in which changes are made and taken back."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._stamp = 1_000_000_000  # each text gets a time of its own: no stale bytecode is run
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
        """Have some changes made meanwhile."""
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
        """Run the copy's code; may raise `subprocess.TimeoutExpired`."""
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


def try_all(
    jobs: Sequence[Job],
    attempt: Callable[[Workshop, Job], Outcome],
    prepare: Callable[[Workshop], None] = lambda _: None,
    at_once: int = AT_ONCE,
) -> Iterator[Outcome]:
    """Yield what `attempt` returns for each job, in order; so many jobs at a time.

    Each copy is prepared once. Raises the first `WrongCheckError` of any of them.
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
