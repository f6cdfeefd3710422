"""Ignore the warnings that a healthy node logs on a loaded machine."""

_LOAD_WARNINGS = "process was stalled seconds=", "slow disk: elections take longer"


def without_load_warnings(log: str) -> str:
    """Return a real node's log without the lines that load alone can cause."""
    lines = log.splitlines(keepends=True)
    return "".join(line for line in lines if not any(each in line for each in _LOAD_WARNINGS))
