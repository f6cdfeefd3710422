"""The names that hashicorp/raft exports, and their spelling in Python."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def exported_names() -> list[str]:
    """Return what version 1.8.0 exports: a line has plain names, or one type and its members."""
    names = []
    for line in (ROOT / "tests/vectors/hashicorp-api.txt").read_text().splitlines():
        owner, colon, members = line.partition(":")
        names += (
            [owner, *(f"{owner}.{name}" for name in members.split())] if colon else line.split()
        )
    return names


def snake_case(name: str) -> str:
    split = re.sub(r"([A-Z]+)([A-Z][a-z])", r"\1_\2", name)
    return re.sub(r"([a-z\d])([A-Z])", r"\1_\2", split).lower()
