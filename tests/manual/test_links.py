"""Test the links of the installed manual, and the pages that the sources name."""

import re
import shutil
from configparser import ConfigParser
from glob import glob
from pathlib import Path, PurePosixPath
from unittest.mock import Mock

import pytest

from raft.cli.help import find_pages, show
from tests.manual.links import dead_links
from tests.manual.tables import sources

ROOT = Path(__file__).parents[2]


@pytest.fixture
def installed(tmp_path):
    """Copy the data files of the wheel as setup.cfg lists them, and return the manual's folder."""
    settings = ConfigParser()
    settings.read(ROOT / "setup.cfg")
    for folder, patterns in settings.items("options.data_files"):
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        for pattern in patterns.split(", "):
            for path in glob(pattern, root_dir=ROOT):
                shutil.copy(ROOT / path, tmp_path / folder)
    return tmp_path / "share/doc/raft-threads"


def test_every_link_in_the_installed_manual_resolves(installed):
    assert dead_links(installed.rglob("*.md")) == []


def test_the_wheel_has_every_page_and_example(installed, monkeypatch):
    topics, examples = list(find_pages()), show(["examples"], {}).split()
    page = Mock(match=PurePosixPath("../share/doc/raft-threads/docs/tutorial.md").match)
    page.locate.return_value = installed / "docs/tutorial.md"
    monkeypatch.setattr("raft.cli.help.files", lambda _: [page])
    monkeypatch.setattr("raft.cli.help._is_source_checkout", lambda _: False)

    assert find_pages()["tutorial"] == installed / "docs/tutorial.md"
    assert list(find_pages()) == topics
    assert show(["examples"], {}).split() == examples, "add the folder to data_files in setup.cfg"


def test_a_dead_link_anchor_or_picture_is_found(tmp_path):
    page = tmp_path / "a.md"
    page.write_text('# A `b`\n[1](#a-b) [2](a.md#c) [3](../b.md) <img src="a.png"> [4](a.md)')

    assert dead_links([page]) == ["a.md: a.md#c", "a.md: ../b.md", "a.md: a.png"]


def test_each_page_that_the_sources_name_exists():
    named = set(re.findall(r"docs/[\w-]+\.md", "".join(sources())))

    assert "docs/backup.md" in named
    assert [name for name in named if not (ROOT / name).exists()] == []
