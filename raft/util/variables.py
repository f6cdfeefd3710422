"""The rule by which the library reads each of its environment variables."""

from __future__ import annotations

from collections.abc import Mapping

QUOTES = ('"', "'")


def unquote(text: str) -> str:
    """Return `text` without the whitespace and the one pair of quotes that may surround it."""
    text = text.strip()
    is_quoted = len(text) > 1 and text.startswith(QUOTES) and text[0] == text[-1]
    return text[1:-1].strip() if is_quoted else text


def read_variable(environment: Mapping[str, str], name: str) -> str:
    """Return a variable as a shell would have read it, or "" if it is unset or blank.

    `docker run --env-file` passes quotes on, a file saved on Windows adds a carriage return, and
    secret stores often append a newline.
    """
    return unquote(environment.get(name, ""))


def split_list(listed: str) -> list[str]:
    """Return the items of a comma-separated list, without whitespace and empty items."""
    return [each.strip() for each in listed.split(",") if each.strip()]
