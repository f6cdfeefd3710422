"""Test how mutants are generated and sampled."""

import ast

from tests.faults.mutants.mutants import mutants_of
from tests.faults.mutants.run import drawn
from tests.patching import ROOT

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
