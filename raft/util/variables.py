"""The rule by which the library reads each of its environment variables."""

from collections.abc import Mapping

QUOTES = ('"', "'")
SERVICE_VARIABLES = (
    "RAFT_APP",
    "RAFT_AUTHORIZE",
    "RAFT_CLIENTS",
    "RAFT_CONFIG",
    "RAFT_HEALTH",
    "RAFT_LISTEN",
    "RAFT_MAX_BACKUP_AGE",
    "RAFT_METRICS",
    "RAFT_PRIORITY",
    "RAFT_RELEASE",
    "RAFT_REMOVE_DEAD_AFTER",
    "RAFT_SOCKET",
    "RAFT_SQL_MAX_STEPS",
    "RAFT_TLS",
    "RAFT_WEB_TOKEN",
)
"""All RAFT_ variables that configure a node, a client or a command, as in the manual's table."""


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
