"""Test that `simulate` detects nondeterminism in a user's state machine."""

import itertools
import json
import random
import time
from typing import Any

import pytest

from raft import VersionedFSM
from raft.testing.determinism import NotDeterministicError, check_interpreters
from raft.testing.simulation import simulate
from tests.amounts import amount
from tests.faults.simulation.worlds import simulate_eventfully

pytestmark = pytest.mark.timeout(60)


class View:
    def __init__(self, data: Any) -> None:
        self._data = data

    def persist(self, sink: Any) -> None:
        sink.write(json.dumps(self._data).encode())

    def release(self) -> None:
        pass


class Tags:
    """A set of tags; answers how many there are."""

    def __init__(self) -> None:
        self.tags: set[str] = set()

    def apply(self, log: Any) -> object:
        word, tag = log.data.decode().split()
        if word == "add":
            self.tags.add(tag)
        elif tag not in self.tags:
            raise KeyError(tag)
        else:
            self.tags.remove(tag)
        return self.answer()

    def answer(self) -> object:
        return len(self.tags)

    def snapshot(self) -> View:
        return View(sorted(self.tags))

    def restore(self, reader: Any) -> None:
        self.tags = set(json.load(reader))


class VersionedTags(Tags, VersionedFSM):
    version = 3

    def use_version(self, version: int) -> None:
        self.rules = version

    def answer(self) -> object:
        assert self.rules == 3


class RandomTags(Tags):
    def answer(self) -> object:
        return random.random()


class ClockTags(Tags):
    def answer(self) -> object:
        return time.time_ns()


class DateTags(Tags):
    def answer(self) -> object:
        return time.strftime("%d %H")


class SetOrderTags(Tags):
    def answer(self) -> object:
        return next(iter(self.tags), None)


class ForgetfulTags(Tags):
    """Counts the commands, and has no count in its snapshots."""

    def __init__(self) -> None:
        super().__init__()
        self.count = 0

    def answer(self) -> object:
        self.count += 1
        return self.count


class SharingTags(Tags):
    """Hands its list itself to the snapshot, and changes it while that is written."""

    def __init__(self) -> None:
        super().__init__()
        self.history: list[str] = []

    def answer(self) -> object:
        self.history.append("x")
        return len(self.history)

    def snapshot(self) -> View:
        return View([sorted(self.tags), self.history])

    def restore(self, reader: Any) -> None:
        tags, self.history = json.load(reader)
        self.tags = set(tags)


def commands(chance: random.Random) -> bytes:
    return f"{chance.choice(('add', 'add', 'remove'))} {chance.choice('abcdefgh')}".encode()


def test_a_deterministic_machine_passes() -> None:
    simulate_eventfully(Tags, commands, at_least=amount(1, full=3))


def test_a_machine_with_versions_is_tried_by_its_newest_rules() -> None:
    simulate_eventfully(VersionedTags, commands)


@pytest.mark.parametrize("machine", [RandomTags, ClockTags, DateTags, SetOrderTags])
def test_two_interpreters_disagree(machine: Any) -> None:
    with pytest.raises(NotDeterministicError, match=r"command \d+, b'.*': the answer of two"):
        check_interpreters(machine, commands)


@pytest.mark.parametrize("machine", [ForgetfulTags, SharingTags])
def test_simulate_finds_nondeterminism_caused_by_snapshots(machine: Any) -> None:
    check_interpreters(machine, commands)

    with pytest.raises(NotDeterministicError, match=r"(?s)a replica .*seeds=\[\d+\], nodes=3"):
        simulate(machine, commands, seeds=range(40))


class MisspeltTags(Tags):
    def answer(self) -> object:
        return len(self.tgas)  # type: ignore[attr-defined]  # that is the mistake


class PickyTags(Tags):
    def answer(self) -> object:
        raise ValueError("not today")


@pytest.mark.parametrize(
    ("machine", "said"),
    [
        (MisspeltTags, "raised AttributeError: .*tgas.*. Correct the state machine"),
        (
            PickyTags,
            "command 200, .* raised ValueError: not today. All earlier commands also raised",
        ),
    ],
)
def test_a_machine_that_never_works_does_not_pass(machine: Any, said: str) -> None:
    with pytest.raises(AssertionError, match=said):
        simulate(machine, additions)


def additions(chance: random.Random) -> bytes:
    return b"add %d" % chance.randrange(9)


def few(machine: Any) -> None:
    assert len(machine.tags) < 4, "there are four tags"


def test_a_rule_of_the_users_is_checked() -> None:
    with pytest.raises(NotDeterministicError, match=r"fails the check after b'add .*four tags"):
        simulate(Tags, commands, check=few)


def count_of(machine: Any) -> int:
    return len(machine.tags)


class Shuffled(Tags):
    """Equal states have different snapshots."""

    numbers = itertools.count()

    def snapshot(self) -> View:
        return View(sorted(self.tags, key=lambda tag: hash((tag, next(self.numbers)))))


def test_a_view_takes_the_place_of_the_snapshots_bytes() -> None:
    with pytest.raises(NotDeterministicError, match="the state of two interpreters"):
        check_interpreters(Shuffled, commands)

    simulate_eventfully(Shuffled, commands, view=count_of, at_least=amount(1, full=2))


def test_simulate_rejects_a_factory_that_cannot_be_imported() -> None:
    with pytest.raises(TypeError, match="at the top level of a module"):
        simulate(lambda: Tags(), commands)


class CountedTags(Tags):
    count = 0

    def apply(self, log: Any) -> None:
        self.count += 1

    def query(self, question: bytes) -> int:
        return self.count


def test_a_forgotten_field_is_found_although_no_result_shows_it() -> None:
    with pytest.raises(NotDeterministicError, match=r"command 1, b'.*forget the field `count`"):
        simulate(CountedTags, commands, seeds=[])
