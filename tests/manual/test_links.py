"""Test the links of the installed manual, and the pages that the sources name."""

import re
import shutil
from configparser import ConfigParser
from pathlib import Path

from raft.cli.help import find_pages
from tests.manual.links import dead_links
from tests.manual.tables import sources

ROOT = Path(__file__).parents[2]


def test_every_link_in_the_installed_manual_resolves(tmp_path):
    settings = ConfigParser()
    settings.read(ROOT / "setup.cfg")
    ((folder, patterns),) = settings.items("options.data_files")
    (installed := tmp_path / folder).mkdir(parents=True)
    for pattern in patterns.split():
        assert pattern in (ROOT / "MANIFEST.in").read_text().split()  # the wheel is built from it
        for path in ROOT.glob(pattern):
            shutil.copy(path, installed)

    assert {page.stem for page in installed.glob("*.md")} == find_pages().keys()
    assert dead_links(installed.glob("*.md")) == []


def test_a_dead_link_anchor_or_picture_is_found(tmp_path):
    page = tmp_path / "a.md"
    page.write_text('# A `b`\n[1](#a-b) [2](a.md#c) [3](../b.md) <img src="a.png"> [4](a.md)')

    assert dead_links([page]) == ["a.md: a.md#c", "a.md: ../b.md", "a.md: a.png"]


def test_each_page_that_the_sources_name_exists():
    named = set(re.findall(r"docs/[\w-]+\.md", "".join(sources())))

    assert "docs/backup.md" in named
    assert [name for name in named if not (ROOT / name).exists()] == []
