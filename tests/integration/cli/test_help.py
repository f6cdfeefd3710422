"""Test the `raft help` command and its list of manual pages."""

import ast
import re
from pathlib import Path

import pytest

from raft.cli.help import CONTENTS, SECTIONS, find_pages, show
from raft.cli.main import _parser, _usages, main
from raft.cli.notes import BY_COMMAND
from raft.cli.wrapping import wrap_markdown
from raft.errors import RaftError
from tests.manual.tables import sources

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
WIDTH = 80


@pytest.fixture(autouse=True)
def terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", str(WIDTH))


def test_every_page_is_listed_with_its_title():
    listed = show([], {})

    assert "stores" in find_pages()
    for topic, path in find_pages().items():
        assert re.search(rf"^  {topic}(\.md)? +\w", listed, re.MULTILINE), path


def test_the_list_has_all_pages_and_the_readme_begins_with_the_same_ones():
    order = " ".join(CONTENTS.values()).split()
    table = (ROOT / "README.md").read_text().partition("\n## Documentation\n")[2]
    listed = show([], {})

    assert sorted(order) == sorted(path.stem for path in ROOT.glob("docs/*.md"))
    assert re.findall(r"\(docs/([\w-]+)\.md\)", table)[:5] == CONTENTS["Start here"].split()
    assert re.findall(r"^  ([\w-]+)(?:\.md)? ", listed, re.MULTILINE) == [*order, "references"]
    assert listed.splitlines()[2:4] == ["Start here:", "  tutorial             Tutorial"]
    assert "  dataclass-reference  Dataclass reference" in listed


@pytest.mark.parametrize(
    "word", ["add_voter", "add_nonvoter", "recover_cluster", "peers.json", "freezegun", "RAFT_APP"]
)
def test_a_user_of_the_go_library_finds_a_section_by_a_name(word):
    assert word in show([word], {}).partition("\n")[0]


def test_a_page_is_shown_by_its_name():
    assert show(["networks"], {}) == (ROOT / "docs/networks.md").read_text()


def test_a_page_is_shown_by_its_title():
    for topic in find_pages():
        page = show([topic], {})
        title = page.partition("\n")[0].removeprefix("# ")

        assert show(title.lower().split(), {}) == page


@pytest.mark.parametrize("link", ["porting.md#names", "docs/porting.md#names", "#names"])
def test_the_target_of_a_link_is_a_topic(link):
    assert show([link], {}).startswith("[porting] ## Names\n")


@pytest.mark.parametrize("prefix", ["", "../"])
def test_an_example_is_printed_unchanged(prefix, capsys):
    assert main(["help", f"{prefix}examples/counter.py"]) == 0

    assert capsys.readouterr().out == (ROOT / "examples/counter.py").read_text()


def test_a_folder_of_examples_is_listed():
    assert "examples/kv/node.py" in show(["examples/kv/"], {}).splitlines()


@pytest.mark.parametrize("path", ["examples/elephants.py", "examples/../setup.cfg"])
def test_an_unknown_example_leads_to_the_list(path):
    with pytest.raises(RaftError, match="`raft help examples` lists them"):
        show([path], {})


def test_wrapping_keeps_the_words_and_the_code_of_every_page():
    code = re.compile(r"```.*?```", re.DOTALL)
    for path in find_pages().values():
        page = path.read_text()
        wrapped = wrap_markdown(page, WIDTH)

        assert code.findall(wrapped) == code.findall(page)
        assert set(re.findall(r"\w+", wrapped)) == set(re.findall(r"\w+", page)), path


def test_paragraphs_and_lists_are_wrapped_outside_code_spans():
    text = "Run `raft add n4` on\na voter.\n\n1. One two three four\n2. Five\n"

    assert wrap_markdown(text, 15) == (
        "Run\n`raft add n4`\non a voter.\n\n1. One two\n   three four\n2. Five\n"
    )


def test_a_table_that_is_too_wide_becomes_a_list():
    table = "| case | action |\n|---|---|\n| lost | rebuild the server |\n"

    assert wrap_markdown(table, 30) == table
    assert wrap_markdown(table, 20) == "- case: lost\n    action: rebuild\n    the server\n"


def test_a_section_is_found_by_words_of_its_heading():
    assert show(["majority", "is", "lost"], {}).startswith("[backup] ## When a majority is lost\n")


@pytest.mark.parametrize(
    ("words", "heading"),
    [
        ("lost majority", "When a majority is lost"),
        ("node halted", "When a node has halted"),
        ("expired certificate", "Renewing a certificate that has expired"),
        ("renew certificate", "Renewing a certificate that has expired"),
    ],
)
def test_the_words_of_a_heading_may_come_in_any_order(words, heading):
    assert f"] ## {heading}\n" in show(words.split(), {})


@pytest.mark.parametrize(
    ("words", "answer"),
    [
        ("fsync", "pages mention it: "),
        ("quorum lost", "pages mention it: backup"),
        ("elephants", "Its pages are "),
    ],
)
def test_a_topic_without_a_heading_suggests_pages(words, answer):
    with pytest.raises(RaftError, match=answer):
        show([words], {})


def test_whole_words_of_headings_come_first():
    assert "] ## Counters" in show(["count"], {})  # no heading has the whole word
    assert show(["go"], {}).startswith("[porting] # Coming from Go")
    assert "] ## Snapshots\n" in show(["snapshots"], {})
    assert "] ## FileSnapshotStore" not in show(["snapshots"], {})


def test_a_comment_in_a_program_does_not_end_a_section():
    assert "def start():" in show(["inside the web server"], {})


def test_each_command_has_its_arguments_an_example_and_its_section():
    usages = dict(_usages(_parser()))

    for name in usages:
        text, command = show(name.split(), usages), name.split()[0]
        assert text.startswith(f"usage: raft {command} ")
        assert f"\nexamples:\n  raft {command}" in text
        if command in SECTIONS:
            assert re.search(r"^\[{}\] #+ {}$".format(*SECTIONS[command]), text, re.MULTILINE), name
    assert SECTIONS.keys() < usages.keys()
    assert {"config set-all", "certificates issue"} < usages.keys()


def test_the_help_of_a_command_ends_with_its_notes():
    usages = dict(_usages(_parser()))

    for name, text in BY_COMMAND.items():
        assert "".join(usages[name].split()).endswith("".join(text.split())), name


def test_a_command_that_is_a_page_too_shows_both(capsys):
    assert main(["help", "shared"]) == 0

    text = capsys.readouterr().out
    assert text.startswith("usage: raft shared ")
    assert wrap_markdown((ROOT / "docs/shared.md").read_text(), WIDTH) in text


@pytest.mark.parametrize(
    ("name", "unrelated"),
    [("watch", "## A live page"), ("compare", "When should I use something else?")],
)
def test_a_command_shows_no_page_that_only_shares_its_name(name, unrelated, capsys):
    assert main(["help", name]) == 0

    assert unrelated not in capsys.readouterr().out


def test_the_help_of_watch_leads_to_the_page_of_that_name(capsys):
    assert main(["help", "watch"]) == 0
    assert capsys.readouterr().out.rstrip().endswith("raft help watch.md")

    assert main(["help", "watch.md"]) == 0
    assert capsys.readouterr().out == wrap_markdown((ROOT / "docs/watch.md").read_text(), WIDTH)


def test_a_command_has_help_without_the_manual(capsys, monkeypatch):
    monkeypatch.setattr("raft.cli.help.find_pages", dict)

    assert main(["help", "raft", "remove"]) == 0
    assert capsys.readouterr().out.startswith("usage: raft remove ")


def topics_in(source):
    """Return each X of `raft help X` in a module, also from strings that span several lines."""
    if "help" not in source:
        return set()
    strings = [it.value for it in ast.walk(ast.parse(source)) if isinstance(it, ast.Constant)]
    text = " ".join(" ".join(map(str, [source, *strings])).split())
    return set(re.findall(r"`raft help ([\w -]+)`", text))


@pytest.mark.timeout(60)
def test_help_topics_named_in_messages_exist():
    named = set().union(*map(topics_in, sources()))

    assert {"backup", "security", "sqlite-reference", "rebuilding a server"} <= named
    for topic in named - find_pages().keys():
        assert show(topic.split(), {}).startswith(TOPICS[topic]), topic


TOPICS = {
    "examples": "examples/",
    "a recovery script": "[backup] ## A recovery script\n",
    "bootstrap_cluster": "[backup] ### `bootstrap_cluster` and `peers.json`\n",
    "rebuilding a server": "[messages] ## Rebuilding a server\n",
    "acknowledged writes are lost": '[messages] ### "Acknowledged writes are lost"\n',
    "replacing the certificate authority": "[security] ### Replacing the certificate authority\n",
    "life of a certificate": "[security] ### The life of a certificate\n",
    "when a node has halted": "[messages] ## When a node has halted\n",
    "damaged files": "[messages] ## Damaged files\n",
    "embedded": "# An embedded node inside the web server",
    "containers": "# Containers and Kubernetes\n",
    "recovering across a deployment": "[backup] ### Recovering across a deployment\n",
    "recovering in containers": "[containers] ## Recovering in containers\n",
    "fixing a broken release": "[messages] ## Fixing a broken release\n",
    "getting forgotten data back": "[messages] ## Getting forgotten data back\n",
    "restoring a backup": "[backup] ## Restoring a backup\n",
    "the cost of an undo": "[dataclass-reference] ## The cost of an undo\n",
    "undoing a recovery": "[backup] ### Undoing a recovery\n",
    "when a command crashes or hangs": "[messages] ## When a command crashes or hangs\n",
    "limits.md#sizing": "[limits] ## Sizing\n",
    "reverting a mistake": "[messages] ## Reverting a mistake\n",
    "undoing": "[backup] ### Undoing a recovery\n",
    "references": "# References\n",
    "variables": "[commands] # Commands and variables\n\n[commands] ## Variables\n",
}


@pytest.mark.parametrize(("topic", "beginning"), TOPICS.items())
def test_a_topic_of_a_message_leads_to_its_text(topic, beginning):
    assert show(topic.split(), {}).startswith(beginning)


@pytest.mark.parametrize(
    ("topic", "present", "absent"),
    [
        ("containers", "## Connect your application", "## Sizing"),
        ("upgrading", "### Changing the wrapper", "## Sizing"),
        ("web", "[operating] ## The web page", "## Changing settings"),
    ],
)
def test_a_topic_shows_its_own_sections_and_no_others(topic, present, absent, capsys):
    assert main(["help", topic]) == 0

    text = capsys.readouterr().out
    assert present in text
    assert absent not in text


def test_the_markers_of_generated_tables_are_not_shown():
    assert "<!--" not in show(["commands"], {}) + show(["metrics"], {})


def test_the_docs_of_another_package_are_not_the_manual(tmp_path, monkeypatch):
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/elephants.md").write_text("# Elephants")
    (tmp_path / "setup.cfg").write_text("[metadata]\nname = zoo\n")
    monkeypatch.setattr("raft.cli.help.__file__", str(tmp_path / "raft/cli/help.py"))

    assert "elephants" not in find_pages()


def test_the_usage_lists_each_command_once_under_its_task(monkeypatch):
    monkeypatch.setenv("NO_COLOR", "1")
    text = _parser().format_help()
    commands = [name for name, _ in _usages(_parser()) if " " not in name]

    assert sorted(re.findall(r"^ {2,4}(\w\S*)", text, re.MULTILINE)) == sorted(commands)
    assert re.search(r"\nback up and recover:\n  backup +back up the cluster", text)
    assert "COMMAND ..." in text
