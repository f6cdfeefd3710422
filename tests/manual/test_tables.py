"""Test that the manual's tables of commands, variables, settings and metrics match the code."""

import re

import pytest

from raft.metrics import METRICS
from tests.manual import tables

SOURCES = list(tables.sources())


@pytest.mark.parametrize("page", tables.PAGES, ids=lambda page: page.name)
def test_the_tables_are_current(page):
    assert page.read_text() == tables.regenerated(page.read_text()), "run `make tables`"


def test_each_table_is_on_a_page():
    text = "".join(page.read_text() for page in tables.PAGES)

    assert [found[2] for found in tables.REGION.finditer(text)] == list(tables.TABLES)


def test_a_changed_table_is_restored():
    page = tables.PAGES[0].read_text()

    assert tables.regenerated(page.replace("| `raft ping`", "| `raft pong`")) == page


def test_each_metric_has_one_row():
    text = "".join(page.read_text() for page in tables.PAGES)
    rows = re.findall(r"^\| `(raft\.\S+)`.* \| `raft_", text, re.MULTILINE)

    assert sorted(rows) == sorted(METRICS)


def test_each_variable_that_the_code_reads_is_documented():
    missing = set().union(*map(tables.undocumented_variables, SOURCES))

    assert missing == set(), "add them to VARIABLES in tests/manual/tables.py"


def test_each_documented_variable_is_in_the_code():
    text = "".join(SOURCES)

    assert [name for name in tables.VARIABLES if f'"{name}"' not in text] == []


def test_each_metric_that_the_code_emits_is_documented():
    missing = set().union(*map(tables.undocumented_metrics, SOURCES))

    assert missing == set(), "add them to METRICS, or to NOT_METRICS in tests/manual/tables.py"


def test_a_new_variable_or_metric_is_noticed():
    assert tables.undocumented_variables('_NAME = "RAFT_NEW"') == {"RAFT_NEW"}
    assert tables.undocumented_variables('read_variable(environment, "PORT")') == {"PORT"}
    assert tables.undocumented_metrics('count(metrics, "raft.fsm.new")') == {"raft.fsm.new"}
