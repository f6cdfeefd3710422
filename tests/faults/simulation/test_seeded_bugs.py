"""Test that every seeded bug applies to the sources. `make faults NAME=bugs` injects them."""

import sys
from typing import get_args

import pytest

from tests.faults.simulation.bugs import run
from tests.faults.simulation.bugs.catalogue import BUGS, SIMULATED, TOPICS
from tests.faults.simulation.campaign.nemesis import Topic
from tests.patching import ROOT, Change, WrongCheckError

pytestmark = pytest.mark.full

SOURCE = """
class Log:
    def save(self):
        self.read(1, 2)

    def load(self):
        self.a, self.a, b = 1
        self.read(1,
            2)
"""


@pytest.mark.parametrize("bug", BUGS, ids=str)
def test_every_bug_fits_the_sources(bug):
    for change in bug.changes:
        change.check()

    assert bug.history


@pytest.mark.parametrize("bug", BUGS, ids=str)
def test_every_bug_names_a_test_that_exists(bug):
    file, name = bug.caught_by.split("::")

    assert f"\ndef {name}(" in (ROOT / file).read_text()


def test_each_bug_has_a_name_of_its_own():
    assert len({bug.name for bug in BUGS}) == len(BUGS)


def test_every_checker_and_topic_must_find_a_bug():
    topics = {bug.name: TOPICS.get(bug, "") for bug in BUGS}

    assert {topics[name] for name in SIMULATED} == set(get_args(Topic))
    assert set(SIMULATED.values()) == {"invariant", "oracle", "liveness"}


@pytest.mark.parametrize("old", ["is nowhere", "a\n", "b"])
def test_a_change_that_does_not_fit_once_or_changes_nothing_is_refused(old):
    change = Change("Log.load", old, "b")

    with pytest.raises(WrongCheckError, match=r"Log\.load"):
        change.apply_to(f"{SOURCE}{SOURCE.replace('Log', 'Disk')}")


def test_a_change_is_made():
    changed = Change("Log.load", "self.read(1, 2)", "pass").apply_to(SOURCE)

    assert changed == SOURCE.replace("self.read(1,\n            2)", "pass")


@pytest.mark.parametrize("function", ["RaftLog.run", "__init__"])
def test_a_change_belongs_to_one_function(function):
    with pytest.raises(WrongCheckError, match="functions are called"):
        Change(function, "a", "b").check()


def test_a_test_must_fail_with_its_bug_and_only_then(monkeypatch):
    failures = iter(["", "a lie", "", "", "a lie"])  # in turn without the bug and with it
    monkeypatch.setattr(run, "in_fork", lambda *_: next(failures))

    assert run.check_test(BUGS[0], [])
    assert not run.check_test(BUGS[0], [])
    with pytest.raises(WrongCheckError, match="fails without the bug, too: a lie"):
        run.check_test(BUGS[0], [])


def test_the_parts_together_have_each_bug_once(monkeypatch):
    checked = []
    monkeypatch.setattr(Change, "check", lambda _: None)
    monkeypatch.setattr(run, "BugCheck", lambda bugs, _: checked.extend(bugs))
    monkeypatch.setattr(run.pytest, "main", lambda *_: 0)

    for part in ("1/3", "2/3", "3/3"):
        monkeypatch.setattr(sys, "argv", ["bugs", "--part", part])
        run.main()

    assert sorted(bug.name for bug in checked) == sorted(bug.name for bug in BUGS)


def test_a_seed_counts_only_for_the_right_checker_and_if_it_passes_without_the_bug(monkeypatch):
    monkeypatch.setattr(run, "in_fork", lambda *_: ("oracle", "a lie"))

    assert not run.search(BUGS[0], ["liveness"], 3)
    with pytest.raises(WrongCheckError, match="seed 0 fails without the bug, too: a lie"):
        run.search(BUGS[0], ["oracle"], 3)
