"""A pytest plugin that fails the run for our own deprecation warnings, and only lists the others.

`make test` installs the newest packages, which may use deprecated features themselves.
The warnings are recorded instead of raised: in a node's thread, a handler could swallow the
exception, and the test would pass.
"""

import warnings
from pathlib import Path

import pytest

_CATEGORIES = (DeprecationWarning, PendingDeprecationWarning, FutureWarning)


def pytest_configure(config: pytest.Config) -> None:
    # Later filters win, so the exceptions that pyproject.toml lists after "error" still apply.
    filters = config.getini("filterwarnings")
    position = filters.index("error") + 1
    filters[position:position] = [f"always::{category.__name__}" for category in _CATEGORIES]
    if not hasattr(config, "workerinput"):  # xdist's workers send their warnings to the controller
        config.pluginmanager.register(OwnDeprecations())


class OwnDeprecations:
    """Collects the deprecation warnings that Python does not attribute to an installed package."""

    def __init__(self) -> None:
        self._found: set[str] = set()

    def pytest_warning_recorded(self, warning_message: warnings.WarningMessage) -> None:
        warning = warning_message
        is_third_party = "site-packages" in Path(warning.filename).parts
        if issubclass(warning.category, _CATEGORIES) and not is_third_party:
            self._found.add(f"{warning.filename}:{warning.lineno}: {warning.message}")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._found and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_unconfigure(self, config: pytest.Config) -> None:
        """Print the findings below pytest's own summary, which may say that all tests passed."""
        reporter = config.pluginmanager.get_plugin("terminalreporter")
        for line in sorted(self._found):
            reporter.write_line(f"FAILED: our code uses a deprecated feature: {line}", red=True)
