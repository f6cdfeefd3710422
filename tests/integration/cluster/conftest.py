"""Give the live cluster tests a longer timeout than the unit tests have."""

from __future__ import annotations

from pathlib import Path

import pytest

_SECONDS = 60
_HERE = Path(__file__).parent


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give a longer timeout to each test in this directory that does not set its own."""
    for item in items:
        if _HERE in item.path.parents and item.get_closest_marker("timeout") is None:
            item.add_marker(pytest.mark.timeout(_SECONDS))
