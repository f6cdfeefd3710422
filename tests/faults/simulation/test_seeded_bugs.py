"""Test that every seeded bug applies to the sources. `make bugs` checks that each is detected."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from tests.faults.simulation.bugs.catalogue import BUGS
from tests.faults.simulation.bugs.recorded import NEWER_DISK_ACCESSES, RECORDED
from tests.faults.simulation.bugs.run import search, select
from tests.patching import Change, WrongCheckError

pytestmark = pytest.mark.quick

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


def test_the_newer_disk_accesses_fit_the_sources():
    for change in NEWER_DISK_ACCESSES:
        change.check()

        assert change.file.startswith(("raft/engine/", "raft/testing/simulation/transport.py"))


def test_there_are_enough_bugs_and_each_has_a_name_of_its_own():
    names = {bug.name for bug in BUGS}

    assert len(names) == len(BUGS)
    assert len(names) >= 30
    assert RECORDED.keys() == names


def test_the_ten_samples_of_ci_together_have_each_bug_once():
    sampled = [bug.name for tenth in range(10) for bug in select([], tenth)]

    assert sorted(sampled) == sorted(bug.name for bug in select([], None)) == sorted(RECORDED)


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


def shop_where(*seeds):
    """Return a workshop in which these seeds fail: one with the bug, the next without it."""
    answers = iter(seeds)

    def python(*_):
        answer = {"seed": next(answers), "by": "oracle", "text": "a lie", "crashes": 0}
        return SimpleNamespace(stdout=json.dumps(answer))

    return SimpleNamespace(changed=lambda _: nullcontext(), python=python)


def test_a_bug_is_found_by_a_seed_that_fails_with_it_alone():
    assert search(shop_where(7, None), BUGS[0], 5, 300, set()).seed == 7
    with pytest.raises(WrongCheckError, match="seed 7 fails without the bug, too: a lie"):
        search(shop_where(7, 7), BUGS[0], 5, 300, set())


def test_a_seed_that_passed_without_a_bug_is_not_run_without_one_again():
    sound = set()
    shop = shop_where(7, None, 7)  # with a bug, without, with the next

    assert search(shop, BUGS[0], 5, 300, sound).seed == 7
    assert search(shop, BUGS[1], 5, 300, sound).seed == 7
