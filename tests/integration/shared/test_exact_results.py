"""An annotated result keeps its enums, time zones, paths and durations."""

import enum
from collections import Counter
from dataclasses import dataclass
from datetime import datetime, time, timedelta
from pathlib import Path
from typing import NamedTuple, TypedDict
from zoneinfo import ZoneInfo

import pydantic
import pytest

from raft.shared import sleep, step
from raft.shared.durable.results import pack_data, unpack_result
from raft.testing import check_replay
from tests.integration.shared.replay_driver import Driver

pytestmark = pytest.mark.slow

BERLIN = ZoneInfo("Europe/Berlin")
REPEATED_HOUR = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN)


class State(enum.StrEnum):
    DONE = "done"
    LOST = "lost"


class Level(enum.IntEnum):
    HIGH = 3


class Access(enum.IntFlag):
    READ = 1
    WRITE = 2


class Job(NamedTuple):
    state: State
    number: int


class Reply(TypedDict, total=False):
    levels: list[Level]
    replies: list["Reply"]


class Report(TypedDict):
    state: State
    author: OnlyForTypeCheckers  # noqa: F821


def returning(annotation, value):
    def read():
        return value

    read.__annotations__ = {"return": annotation}
    return read


UNCHANGED = [
    (State, State.DONE),
    (State, "done"),
    (State | None, None),
    (Access, Access.READ | Access.WRITE),
    (dict[State, list[Level | int]], {State.LOST: [3, Level.HIGH]}),
    (Reply, {"levels": [Level.HIGH]}),
    (Report, {"state": State.DONE}),
    (set[State], {State.DONE}),
    (datetime, REPEATED_HOUR),
    (dict, {"at": datetime(2026, 3, 27, 9, tzinfo=BERLIN)}),
    (list[datetime], [datetime(2026, 1, 2, tzinfo=ZoneInfo("Europe/London"))] * 20),
    (time, time(9, tzinfo=BERLIN)),
    (Path, Path("a/b")),
    (list[timedelta], [timedelta(days=3)]),
]
CONVERTED = [
    (Job, Job(State.DONE, 1), [State.DONE, 1]),
    (tuple[State, Counter], (State.DONE, Counter("a")), [State.DONE, {"a": 1}]),
    (list, [State.DONE, REPEATED_HOUR], ["done", REPEATED_HOUR]),
]


@pytest.mark.parametrize(
    ("annotation", "value", "expected"), [*((*each, each[1]) for each in UNCHANGED), *CONVERTED]
)
def test_a_step_and_a_run_return_what_they_have_annotated(annotation, value, expected):
    read, seen = returning(annotation, value), []

    def function():
        seen.append(step(read))
        sleep(1)

    Driver().execute(function)

    assert repr([*seen, check_replay(read)]) == repr([expected] * 3)


def test_a_parent_gets_the_enum_of_its_child():
    child = Driver().shared.durable(returning(State, State.DONE), name="enum child")

    def parent():
        return child.start().result() is State.DONE

    assert check_replay(parent)


def test_results_without_an_annotation_and_arguments_of_runs_stay_plain():
    def function(state: State):
        return [type(state) is str, type(step(max, [State.DONE])) is str]

    assert check_replay(function, State.DONE) == [True, True]


def test_an_exact_result_is_stored_as_plain_data_that_is_hardly_larger():
    read = returning(list[State], [State.DONE] * 12_000)
    (driver := Driver()).execute(lambda: step(read)[0] is State.DONE)
    packed = driver.record.steps[0][2]

    assert (driver.run.result(), repr(unpack_result(packed)[0])) == (True, "'done'")
    assert len(packed) < 61_000


@pytest.mark.parametrize(("members", "kind"), [("DONE", "Renamed"), ("OTHER", "str")])
def test_a_replay_follows_a_renamed_enum_and_survives_a_removed_member(members, kind):
    read = returning(State, State.DONE)

    def function():
        state = step(read)
        sleep(1)
        return type(state).__name__

    (driver := Driver()).start(function)
    driver.attempt()
    read.__annotations__ = {"return": enum.StrEnum("Renamed", members)}

    assert driver.finish().result == kind


class Completion(pydantic.BaseModel):
    _request_id: str = ""


@dataclass
class Total:
    cents: int


def test_a_refused_value_names_its_own_class_and_the_fix():
    number, reply = type("int64", (), {"__module__": "numpy"})(), Completion()
    reply._request_id = "r"

    def refusal(annotation, value):
        return Driver().execute(lambda: step(returning(annotation, value))).why

    assert "numpy.int64 is not plain data. Convert a NumPy" in refusal(dict, {"sum": number})
    assert ".item()" in refusal(Total, Total(number))
    assert "of Completion" in refusal(Completion, reply)
    assert "model_dump()" in refusal(Completion, reply)
    with pytest.raises(ValueError, match=r"Completion is not plain data.*model_dump"):
        pack_data("the answer", [reply])
