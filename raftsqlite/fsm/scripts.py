"""Splits an SQL script into statements, in time proportional to its length."""

import re
import sqlite3
from collections.abc import Iterator

_COMMENT = r"--[^\n]*+|/\*.*?(?:\*/|\Z)"
COMMENTS = re.compile(_COMMENT, re.DOTALL)
# Matches up to the next semicolon that is outside quotes and comments.
_FRAGMENT = re.compile(
    rf"""(?:[^;'"`\[/-]++|'[^']*+'|"[^"]*+"|`[^`]*+`|\[[^\]]*+\]|{_COMMENT}|[/-])*+;""", re.DOTALL
)
_END = re.compile(rf"(?:\s|{_COMMENT})*+end(?:\s|{_COMMENT})*+;", re.DOTALL | re.IGNORECASE)
_GAP = rf"""(?:[\s'"`\[\]]|{_COMMENT})*+"""  # includes the quotes around a word
_PRAGMA = re.compile(
    rf"{_GAP}pragma\b{_GAP}(?:\w+{_GAP}\.{_GAP})?(\w+){_GAP}"
    rf"(?:[=(]{_GAP}([\w+-]+){_GAP}\)?{_GAP})?(?:;{_GAP})*",
    re.DOTALL | re.IGNORECASE | re.ASCII,
)


def parse_pragma(script: str) -> tuple[str, str | None]:
    """Return the name and the argument of a script that is one pragma, or else `("", None)`."""
    found = _PRAGMA.fullmatch(script)
    return (found[1].lower(), found[2] and found[2].lower()) if found else ("", None)


def split_script(script: str) -> Iterator[str]:
    """Yield the statements of an SQL script, and then the text after the last semicolon."""
    start = end = 0
    while found := _FRAGMENT.match(script, end):
        is_first, end = end == start, found.end()
        # Only a trigger has several fragments, and it ends with "; END;".
        if (is_first or _END.fullmatch(found[0])) and sqlite3.complete_statement(script[start:end]):
            yield script[start:end]
            start = end
    yield script[start:]
