"""Choose how much work the heaviest tests do: less by default, more if RAFT_TEST_FULL is set."""

import argparse
import os
import re


def amount[T](default: T, *, full: T) -> T:
    """Return `full` if RAFT_TEST_FULL is set, as by `make check-full`, and otherwise `default`."""
    return full if os.environ.get("RAFT_TEST_FULL") else default


def parse_part(text: str) -> slice:
    """Parse the option `--part K/N`, which selects every Nth item, from the Kth."""
    found = re.fullmatch(r"([1-9]\d*)/(\d+)", text)
    if not found or int(found[1]) > int(found[2]):
        raise argparse.ArgumentTypeError(f"expected a part such as 2/5, not {text!r}")
    return slice(int(found[1]) - 1, None, int(found[2]))
