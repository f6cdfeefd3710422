"""Choose how much work the heaviest tests do: less by default, more if RAFT_TEST_FULL is set."""

from __future__ import annotations

import os


def amount[T](default: T, *, full: T) -> T:
    """Return `full` if RAFT_TEST_FULL is set, as by `.ci/run --full`, and otherwise `default`."""
    return full if os.environ.get("RAFT_TEST_FULL") else default
