import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.platforms.development.project import Project


@pytest.fixture
def project() -> Iterator[Project]:
    """Return an empty project, whose path has a space and a letter that ASCII lacks.

    Windows cannot delete an open file, so there the cleanup also finds leaked processes and files.
    """
    parent = None if sys.platform == "win32" else "/tmp"  # a socket's path must be short
    with (
        tempfile.TemporaryDirectory(prefix="my café ", dir=parent) as folder,
        Project(Path(folder).resolve()) as made,
    ):
        yield made
