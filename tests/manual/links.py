"""Find dead links in Markdown pages. `.ci/release` runs this on the installed wheel's manual."""

import re
import sys
from collections.abc import Iterable
from pathlib import Path

LINK = re.compile(r'(?:\]\(|\bsrc(?:set)?=")(?!https?:)([^)"]+)')


def prose(page: Path) -> str:
    return re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)


def anchors(page: Path) -> set[str]:
    """Return what links can name in a page: its headings, as GitHub writes them."""
    headings = re.findall(r"^#+ (.*)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def dead_links(pages: Iterable[Path]) -> list[str]:
    """Return the links and pictures whose file or heading does not exist."""
    dead = []
    for page in pages:
        for link in LINK.findall(prose(page)):
            name, _, anchor = link.partition("#")
            target = page.parent / name if name else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                dead.append(f"{page.name}: {link}")
    return dead


if __name__ == "__main__":
    sys.exit("\n".join(dead_links(map(Path, sys.argv[1:]))) or None)
