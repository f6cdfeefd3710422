"""Test how mutants are generated, sampled and judged."""

import ast
from itertools import product
from unittest.mock import Mock

import pytest

from tests.faults.mutants import switches
from tests.faults.mutants.mutants import mutants_of
from tests.faults.mutants.run import drawn, find_survivors
from tests.patching import ROOT, Workshop

pytestmark = pytest.mark.full

SOURCE = '''"""Größe."""
class Log:
    def __init__(self, last):
        self.last = last

    def is_newer(self, index):
        self.log.info("asked")
        if index > self.last and self.fit:
            self.last = index + 1
            self.save()
        return index == 0
'''


def test_each_rule_of_a_function_is_broken_in_its_ways():
    assert [f"{m.old} -> {m.new}" for m in mutants_of("log.py", SOURCE)] == [
        "index > self.last and self.fit -> True",
        "index > self.last and self.fit -> False",
        "index > self.last and self.fit -> (self.fit)",
        "index > self.last and self.fit -> (index > self.last)",
        "index > self.last -> index >= self.last",
        "self.last = index + 1 -> pass",
        "index + 1 -> (index)",
        "self.save() -> pass",
        "index == 0 -> True",
        "index == 0 -> False",
        "index == 0 -> index != 0",
    ]


def test_a_seed_draws_mutants_that_are_python():
    mutants = drawn(seed=1, count=100)

    assert mutants == drawn(seed=1, count=100)
    assert mutants != drawn(seed=2, count=100)
    for mutant in mutants:
        text = (ROOT / mutant.file).read_text()
        assert mutant.apply_to(text) != text
        ast.parse(mutant.apply_to(text))


def test_a_name_chooses_files_and_functions():
    assert {m.function for m in drawn(0, 1000, "is_up_to_date")} == {"is_up_to_date"}


def behavior_of(text):
    exec(text, names := {})
    outcomes = []
    for index, fit in product(range(3), (False, True)):
        log = Mock(last=1, fit=fit)
        outcomes.append((names["Log"].is_newer(log, index), log.last, log.save.called))
    return outcomes


def test_a_switch_has_the_same_effect_as_its_mutant(monkeypatch):
    mutants = dict(enumerate(mutants_of("log.py", SOURCE)))
    switched = switches.Switches("log.py", mutants).apply_to(SOURCE)

    assert behavior_of(switched) == behavior_of(SOURCE)
    for number, mutant in mutants.items():
        monkeypatch.setattr(switches, "active", number)
        assert behavior_of(switched) == behavior_of(mutant.apply_to(SOURCE))


JUDGED = """
def checked(items): items.clear()
def unchecked(items): items.clear()
def unreached(items): items.clear()
def imported(items): items.clear()
def hanging(items):
    while items: items.pop()
imported(AT_IMPORT := [1])
def test_all():
    checked(items := [1]), unchecked([1]), hanging([1])
    assert items == AT_IMPORT == []
"""


def test_only_the_mutants_that_no_test_notices_survive(tmp_path):
    shop, file = Workshop(tmp_path), "test_judged.py"
    (tmp_path / file).write_text(JUDGED)

    survivors = find_survivors(shop, mutants_of(file, JUDGED), [file])

    assert [each.function for each in survivors] == ["unchecked", "unreached"]
