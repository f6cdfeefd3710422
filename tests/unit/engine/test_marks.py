"""Test the marks of results, and the ring that stores them."""

import logging
import random
import struct
from datetime import datetime

import pytest

from raft import Log, Raised
from raft.engine.determinism.marks import OPAQUE, differ, mark_of
from raft.engine.determinism.result_record import WINDOW, ResultRecord


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (12, 21),
        (True, False),
        (None, {"id": 1}),
        ([], [{"id": 1}]),
        ({"error": "taken"}, {"id": 1, "name": "ada"}),
        ({"id": 1}, {"id": 2}),
        ({"ok": False}, {"ok": True, "id": 3}),
        ((False, "no"), (True, 5, "x")),
        ({"at": datetime(2026, 1, 1)}, {"at": datetime(2026, 1, 2)}),
        (Raised(ValueError()), None),
        (ValueError(), object()),
    ],
)
def test_these_results_differ(one, other):
    assert differ(mark_of(one), mark_of(other))
    assert differ(mark_of(other), mark_of(one))


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ({"ok": True}, {"id": 1, "is_new": False, "ok": True}),
        ("tea,milk", "milk,tea"),
        (float("nan"), -float("nan")),
        ([{"row": {"id": 1}}], [{"row": {"id": 1, "likes": 0}}]),
        (Raised(ValueError("taken")), Raised(KeyError("in use"))),
        (object(), 1),
    ],
)
def test_these_results_count_as_equal(one, other):
    assert not differ(mark_of(one), mark_of(other))
    assert not differ(mark_of(other), mark_of(one))


def test_a_large_or_cyclic_result_is_not_encoded_for_its_mark():
    cycle = []
    cycle.append(cycle)

    assert mark_of({"rows": list(range(1000))}) == mark_of(cycle) == OPAQUE


def test_marks_are_those_that_other_releases_compute():
    results = None, 7, True, "tea", {"id": 1, "tags": ["a"]}

    assert list(map(mark_of, results)) == [
        0x1DFA2AFF1,
        0x100000007,
        0x15DCEE3B3,
        0x14BCCE9B4,
        0x100800056ABF970E,
    ]


def open_record(path, incarnation="a"):
    return ResultRecord(path, incarnation, logging.getLogger("raft"))


def test_the_ring_keeps_the_latest_marks_across_its_end_and_a_restart(tmp_path):
    record, rng, last = open_record(tmp_path / "r"), random.Random(0), WINDOW - 3000
    while last < 2 * WINDOW + 100:
        indexes = range(last + 1, (last := last + rng.randint(1, 900)) + 1)
        record.add([Log(index, 1) for index in indexes], indexes, indexes)
    record.close()
    kept = range(last - WINDOW + 1, last + 1)

    for each in record, open_record(tmp_path / "r"):
        assert each.marks(last - WINDOW, last) == struct.pack(f"<{WINDOW}Q", *kept)
        assert (each.highest, each.mark(last - WINDOW)) == (last, 0)
    assert open_record(tmp_path / "r", "another folder's").highest == 0


def test_a_file_that_cannot_be_written_leaves_the_marks_in_memory(tmp_path, caplog):
    record = open_record(tmp_path)
    record.add([Log(1, 1)], [7], [7])
    record.close()

    assert record.mark(1) == 7
    assert "not recorded on disk" in caplog.text
