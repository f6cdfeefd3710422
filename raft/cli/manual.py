"""`raft help`: the pages of docs/, which are installed with the package."""

from __future__ import annotations

import re
from importlib.metadata import PackageNotFoundError, files
from pathlib import Path

from raft.errors import RaftError

_PACKAGE = "raft-threads"
_HEADING = re.compile(r"^#{1,3} .*$", re.MULTILINE)


def find_pages() -> dict[str, Path]:
    """Return the file of each topic: of the sources that run here, or of the installed package."""
    root = Path(__file__).parents[2]
    found = sorted(root.glob("docs/*.md")) if _has_our_sources(root) else []
    if not found:
        try:
            installed = [path for path in files(_PACKAGE) or [] if path.match("raft-threads/*.md")]
        except PackageNotFoundError:
            installed = []
        found = sorted(Path(str(path.locate())) for path in installed)
    return {path.stem: path for path in found}


def _has_our_sources(root: Path) -> bool:
    """Tell a clone from site-packages, where other packages may have put a `docs`."""
    setup = root / "setup.cfg"
    return setup.is_file() and f"name = {_PACKAGE}".encode() in setup.read_bytes()


def show(words: list[str]) -> str:
    """Return a page, the sections whose headings have these words, or a list of all pages."""
    pages = {topic: path.read_text() for topic, path in find_pages().items()}
    if not pages:
        raise RaftError("the manual is not installed: it is in docs/ of the sources")
    wanted = " ".join(words)
    if not wanted:
        titles = (f"  {topic:16}{text.partition(chr(10))[0][2:]}" for topic, text in pages.items())
        return "\n".join(["raft help TOPIC shows a page, or what its headings name:", *titles])
    if wanted in pages:
        return pages[wanted]
    found = [
        f"[{topic}] {section}"
        for topic, text in pages.items()
        for section in _sections(text)
        if wanted.lower() in section.partition("\n")[0].lower()
    ]
    if found:
        return "\n\n".join(found)
    if there := [topic for topic, text in pages.items() if wanted.lower() in text.lower()]:
        raise RaftError(f"no heading names {wanted!r}; these pages do: {', '.join(there)}")
    raise RaftError(f"the manual does not name {wanted!r}. Its pages are {', '.join(pages)}")


def _sections(text: str) -> list[str]:
    """Return what stands under each heading, up to the next."""
    starts = [match.start() for match in _HEADING.finditer(text)]
    return [text[start:end].strip() for start, end in zip(starts, [*starts[1:], None], strict=True)]
