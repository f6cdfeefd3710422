"""Test the torture test's checker for events on shared locks, queues and counters."""

from typing import Any

import pytest

from raft.encoding.values import dump_value
from tests.faults.torture.parts import violations

HOLD = {"kind": "hold", "name": "a", "is_wrong": False, "was_held": True, "written": True}
TAKE = {"item": "1", "asked": 1.0, "got": 1.1}
NOTES: list[dict[str, Any]] = [
    HOLD | {"token": 1, "begun": 1.0, "until": 2.0},
    HOLD | {"token": 2, "begun": 2.1, "until": 3.0},
    HOLD | {"token": 3, "begun": None, "until": None, "was_held": False},
    *({"kind": kind, "item": item} for item in "12" for kind in ("put", "is put")),
    {"kind": "put", "item": "3"},
    {"kind": "refused", "item": "3"},
    {"kind": "take"} | TAKE,
    {"kind": "end", "until": 1.5} | TAKE,
    {"kind": "done", "item": "1", "at": 1.6},
    *({"kind": "add"} for _ in range(3)),
    *({"kind": "added", "number": number} for number in (1, 2)),
]


def state(*items: str, counted: int = 2) -> dict[str, Any]:
    """Return the state of all servers, as a member tells it."""
    queue = {item: [dump_value(item).hex(), 1, 0] for item in items}
    return {"queue/work": queue, "counter/all": {"": [dump_value(counted).hex(), 1, 0]}}


def test_notes_that_fit_have_nothing_wrong() -> None:
    assert violations(NOTES, state("2")) == []
    assert violations(NOTES, state("2", counted=3)) == []  # one has got no answer


@pytest.mark.parametrize(
    ("more", "wrong"),
    [
        (HOLD | {"token": 4, "begun": 2.9, "until": 4.0}, "lock a had two owners"),
        (HOLD | {"token": 2, "begun": 3.1, "until": 4.0}, "tokens of lock a do not rise"),
        (HOLD | {"token": 4, "begun": 3.1, "until": 4.0, "is_wrong": True}, "a write was refused"),
        ({"kind": "is put", "item": "4"}, "items acknowledged and lost: ['4']"),
        ({"kind": "take", "item": "3", "asked": 1.0}, "items refused and there: ['3']"),
        ({"kind": "done", "item": "1", "at": 1.6}, "items done twice: ['1']"),
        ({"kind": "take", "item": "1", "asked": 1.7}, "items taken after it was done: ['1']"),
        ({"kind": "end", "until": 1.9} | TAKE | {"got": 1.2}, "item 1 had two owners"),
        ({"kind": "added", "number": 2}, "two callers have had the same number"),
    ],
)
def test_notes_that_do_not_fit_are_told(more: dict[str, Any], wrong: str) -> None:
    (found, *_) = violations([*NOTES, more], state("2"))

    assert wrong in found


def test_a_state_that_does_not_fit_is_told() -> None:
    assert violations(NOTES, state("1", "2")) == ["items done and still there: ['1']"]
    assert violations(NOTES, state("2", counted=4)) == ["counted 4, but 2 to 3 were added"]
