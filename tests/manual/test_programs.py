"""Test that a test runs each Python block of the manual.

A block is identified by its page and by words that only this block of the page contains.
"""

import re
import textwrap
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = {path.name: path.read_text() for path in [ROOT / "README.md", *ROOT.glob("docs/*.md")]}

# These tests run every block of their page, including one that is added later.
WHOLE_PAGES = {
    "tutorial.md": "e2e/examples/test_tutorial.py",
    "sqlite.md": "e2e/examples/test_sqlite_guide.py",
    "watch.md": "e2e/examples/test_watch_guide.py",
    "shared.md": "integration/shared/test_guide.py",
    "functions.md": "integration/shared/test_guide.py",
    "replay-rules.md": "integration/shared/test_guide.py",
}

PROGRAMS = {
    "e2e/examples/test_readme.py": {
        "README.md": ["# counter.py", "# web.py"],
        "porting.md": ["# cluster.py"],
        "state-machines.md": ["# counter.py"],
    },
    "e2e/processes/test_main_uses.py": {
        "servers.md": [
            "# conftest.py",
            "# test_web.py",
            "# operations.py",
            "# commands.py",
            "# mysite/urls.py",
            "# sales/tests.py",
            "# sales/management/commands/add_server.py",
            "# sales/management/commands/repair.py",
        ]
    },
    "integration/cluster/test_dataclass.py": {
        "dataclasses.md": ["# store.py", "# buy.py", "# flags.py"]
    },
    "e2e/examples/test_other_programs.py": {
        "interop.md": ["HashicorpTransport"],
        "metrics.md": ["PrometheusSink"],
        "operating.md": ["make_page"],
        "porting.md": ["has_existing_state", "wait_until_leading"],
        "security.md": ["TLSTransport"],
        "release-reference.md": ["use_version"],
        "state-machines.md": ["order-17", "def digest", "def persist"],
        "stores.md": ["SegmentLog(", "LogStoreContract"],
        "testing.md": ["Cluster(3)"],
    },
    "e2e/processes/test_service_guide.py": {
        "servers.md": ["# shop.py", "# web.py", "# sales/views.py", "# tasks.py"],
        "porting.md": ["# node.py"],
    },
    "e2e/processes/test_web_guides.py": {"asyncio.md": ["# api.py"]},
    "e2e/processes/web_hosts.py": {
        "embedded.md": [
            "# embedded.py",
            "# app.py",
            "# wsgi.py",
            "# mysite/wsgi.py",
            "# sales/views.py",
        ]
    },
    "integration/cluster/test_backup_guide.py": {"backup.md": ["save_backup"]},
    "integration/cli/test_repair_script.py": {"backup.md": ["# repair.py"]},
    "integration/contrib/test_pytest.py": {
        "testing.md": ["# test_sales.py", "# test_commands.py", "# test_determinism.py"],
        "testing-shared.md": ["# conftest.py", "# test_shop.py", "# test_subscriptions.py"],
    },
}


def blocks(text):
    found = re.findall(r"^ *```py\w*\n(.*?)^ *```$", text, re.MULTILINE | re.DOTALL)
    return [textwrap.dedent(block) for block in found]


def listed(page):
    return [words for pages in PROGRAMS.values() for words in pages.get(page, [])]


def unlisted(page, text):
    return [block for block in blocks(text) if not any(words in block for words in listed(page))]


@pytest.mark.parametrize("page", sorted(PAGES.keys() - WHOLE_PAGES.keys()))
def test_each_block_is_run_by_a_test(page):
    assert unlisted(page, PAGES[page]) == []
    for words in listed(page):
        assert sum(words in block for block in blocks(PAGES[page])) == 1, words


def test_a_new_block_is_noticed():
    text = PAGES["servers.md"] + "\n1. A step:\n\n   ```python\n   print(1)\n   ```\n"

    assert unlisted("servers.md", text) == ["print(1)\n"]


def test_each_listed_test_reads_its_page():
    pairs = [(page, test) for test, pages in PROGRAMS.items() for page in pages]
    for page, test in [*pairs, *WHOLE_PAGES.items()]:
        source = (ROOT / "tests" / test).read_text()
        assert page in PAGES
        assert f'{page}"' in source or f'"{page.removesuffix(".md")}"' in source, (page, test)


def test_the_installed_manual_has_the_counter_of_the_readme():
    counter = blocks(PAGES["README.md"])[0]

    assert counter.removeprefix("# counter.py") in PAGES["state-machines.md"]


def test_each_block_compiles():
    for page, text in PAGES.items():
        for block in blocks(text):
            compile(block, page, "exec")


def test_each_view_gives_its_apply_a_deadline():
    printed = [block for text in PAGES.values() for block in blocks(text)]
    examples = [path.read_text() for path in ROOT.glob("examples/*_app/*.py")]
    views = [each for each in printed + examples if re.search(r"@app\.post|@require_POST", each)]

    calls = [call for view in views for call in re.findall(r"\.apply\(.*", view)]

    assert calls
    assert [call for call in calls if "within=" not in call] == []
