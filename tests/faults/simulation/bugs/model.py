"""Define a seeded bug: a small patch to the production code, and the failure that it reproduces."""

from dataclasses import dataclass

from tests.patching import Change


@dataclass(frozen=True)
class Bug:
    """One bug: its name, what it stands for, what it changes, and the test that catches it."""

    name: str
    history: str
    changes: tuple[Change, ...]
    caught_by: str  # a pytest id, without parameters

    def __str__(self) -> str:
        return self.name

    @property
    def clock(self) -> str:
        """Return "real" if the test may depend on how soon its threads run, or else "virtual"."""
        is_live = self.caught_by.startswith(("tests/integration/", "tests/e2e/"))
        return "real" if is_live else "virtual"


def bug(name: str, history: str, function: str, old: str, new: str, *, caught_by: str) -> Bug:
    """Return a bug of one change."""
    return Bug(name, history, (Change(function, old, new),), caught_by)
