"""Test that the API reference in docs/site documents every name that `raft` exports."""

import inspect
import re
import textwrap
from pathlib import Path
from pkgutil import resolve_name

import pytest

import raft
from examples.counter import Counter
from examples.ports import free_address
from raftsqlite import SQLiteStore

SITE = Path(__file__).parents[2] / "docs" / "site"
REFERENCE = "\n".join(page.read_text() for page in sorted(SITE.glob("*.rst")))
DIRECTIVE = re.compile(r"^\.\. (?:auto(?:class|function|exception)|py:data):: (raft[\w.]+)", re.M)


def is_documented(name, reference):
    value = getattr(raft, name)
    paths = [path for path in DIRECTIVE.findall(reference) if path.endswith(f".{name}")]
    return any(resolve_name(path) is value for path in paths)


def test_each_exported_name_is_in_the_api_reference():
    missing = [name for name in raft.__all__ if not is_documented(name, REFERENCE)]

    assert missing == [], "add them to a page in docs/site"


def test_an_exported_name_is_shown_as_people_import_it():
    def is_exported(path):
        return getattr(raft, path.rpartition(".")[2], None) is resolve_name(path)

    paths = DIRECTIVE.findall(REFERENCE)

    assert [path for path in paths if path.count(".") > 1 and is_exported(path)] == []


def test_a_missing_name_is_noticed():
    reference = ".. autoclass:: raft.ApplyFuture\n\nSee raft.Future.\n"

    assert is_documented("ApplyFuture", reference)
    assert not is_documented("Future", reference)
    assert not is_documented("RaftError", reference)


def test_the_tree_of_errors_follows_the_classes():
    rows = re.findall(r"^   ( *)(\w+Error)\b", (SITE / "api-errors.rst").read_text(), re.M)
    latest = {-1: Exception}  # by depth

    assert rows
    for indent, name in rows:
        depth = len(indent) // 4
        latest[depth] = getattr(raft, name)
        assert latest[depth - 1] in latest[depth].__bases__, name


@pytest.mark.slow
def test_the_example_in_the_help_of_raft_runs_twice(tmp_path, monkeypatch, capsys):
    example = textwrap.dedent(inspect.getdoc(raft.Raft).split("\n\n")[1])
    names = {name: getattr(raft, name) for name in raft.__all__}
    program = example.replace("127.0.0.1:7001", free_address())
    monkeypatch.chdir(tmp_path)

    for _ in range(2):
        exec(program, names | {"Counter": Counter, "SQLiteStore": SQLiteStore})

    assert capsys.readouterr().out == "3\n6\n"
