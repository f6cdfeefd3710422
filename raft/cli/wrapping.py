"""Fit the Markdown of the manual to the width of a terminal."""

import re
import textwrap
from collections.abc import Iterator

_BLOCK = re.compile(
    r"""
      (?P<verbatim> ^[ ]*```.*\n (?:.*\n)*? [ ]*```$ | ^(?:\[[\w-]+\][ ])?\#+[ ].* )
    | (?P<table> ^[ ]*\|.* (?:\n[ ]*\|.*)+ )
    | ^(?P<prefix> [ ]* (?:[-*][ ]|\d+\.[ ])? )
      (?P<paragraph> \S.* (?:\n (?![ ]*(?:[-*][ ]|\d+\.[ ]|```|\||\#+[ ])) [ ]*\S.* )* )
    """,
    re.MULTILINE | re.VERBOSE,
)
_CODE_SPAN = re.compile(r"(`+).+?\1")
_CELL_BORDER = re.compile(r"(?<!\\)\|")
_PROTECTED_SPACE = "\0"  # `textwrap` does not break a line here


def wrap_markdown(text: str, width: int) -> str:
    """Wrap paragraphs, lists and tables. Code and headings keep their lines, for copying."""

    def wrap_block(block: re.Match[str]) -> str:
        if block["verbatim"]:
            return block[0]
        if block["table"]:
            rows = block[0].splitlines()
            fits = max(map(len, rows)) <= width
            return block[0] if fits else "\n\n".join(_rows_as_items(rows, width))
        return _fill(block["paragraph"], block["prefix"], width)

    return _BLOCK.sub(wrap_block, text)


def _rows_as_items(rows: list[str], width: int) -> Iterator[str]:
    """Yield each row of a table as a list item, in which each cell follows its column's name."""
    names, _rule, *body = ([cell.strip() for cell in _CELL_BORDER.split(row)[1:-1]] for row in rows)
    for cells in body:
        texts = [
            f"{name}: {cell}" if name else cell
            for name, cell in zip(names, cells, strict=False)
            if cell
        ]
        yield "\n".join(
            _fill(text.replace(r"\|", "|"), "    " if index else "- ", width)
            for index, text in enumerate(texts)
        )


def _fill(text: str, prefix: str, width: int) -> str:
    """Wrap one paragraph without breaking a line inside a code span, which may be a command."""
    line = re.sub(r"\n *", " ", text)
    filled = textwrap.fill(
        _CODE_SPAN.sub(lambda span: span[0].replace(" ", _PROTECTED_SPACE), line),
        width,
        initial_indent=prefix,
        subsequent_indent=" " * len(prefix),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return filled.replace(_PROTECTED_SPACE, " ")
