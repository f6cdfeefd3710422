"""Test the torture test's checker for durable functions."""

import pytest

from tests.faults.torture.runs import STEPS, violations

NOTES = [
    {"kind": "started", "function": "sell", "order": "o", "number": 1},
    {"kind": "begun", "step": "o/0", "key": "k0", "mark": "lost", "at": 0.5},
    *(
        {"kind": "begun", "step": f"o/{n}", "key": f"k{n}", "mark": n, "at": 1}
        for n in range(STEPS)
    ),
    *({"kind": "recorded", "step": f"o/{n}", "mark": n, "at": 2} for n in range(STEPS)),
    {"kind": "ended", "number": 1, "result": list(range(STEPS))},
]


@pytest.mark.parametrize(
    ("more", "wrong"),
    [
        ({"kind": "recorded", "step": "o/0", "mark": 0, "at": 3}, None),
        ({"kind": "recorded", "step": "o/0", "mark": "lost", "at": 3}, "recorded twice"),
        ({"kind": "begun", "step": "o/0", "key": "k0", "at": 3}, "began after it was recorded"),
        ({"kind": "begun", "step": "o/0", "key": "k", "at": 1}, "two keys"),
        ({"kind": "started", "function": "sell", "order": "o", "number": 2}, "two runs"),
        ({"kind": "ended", "number": 1, "result": "TimeoutError()"}, "has ended with"),
    ],
)
def test_the_checker_reports_inconsistent_run_records(more, wrong):
    found = violations([*NOTES, more])

    assert [wrong in text for text in found] == ([True] if wrong else [])


@pytest.mark.parametrize(
    ("function", "steps", "result", "wrong"),
    [
        ("chat", [0, 1], [0, 1], []),
        ("chat", [0], [0, 0], ["order o has ended with [0, 0]"]),
        ("chat", [1], [1], ["order o has ended with [1]"]),
        ("reserve", [0, "release"], "RunFailedError('the run was cancelled')", []),
        ("reserve", [0], "RunFailedError('the run was cancelled')", ["order o was not cleaned up"]),
    ],
)
def test_messages_and_cleanups_are_checked(function, steps, result, wrong):
    notes = [
        {"kind": "started", "function": function, "order": "o", "number": 1},
        *({"kind": "recorded", "step": f"o/{each}", "mark": "m", "at": 1} for each in steps),
        {"kind": "ended", "number": 1, "result": result},
    ]

    assert violations(notes) == wrong


@pytest.mark.parametrize(
    ("steps", "is_wrong"),
    [
        ("a1 a2 b1 b2", False),
        ("a1 a2 b1 a2 b2", False),  # a paused worker executes a step late
        ("a1 b1 a2 b2", True),
        ("b1 b2 a1 a2", True),
    ],
)
def test_the_runs_of_a_key_must_take_turns_in_order(steps, is_wrong):
    notes = [
        {"kind": "started", "function": "post", "order": "a", "number": 1},
        {"kind": "started", "function": "post", "order": "b", "number": 2},
        *(
            {"kind": "turn", "order": mark[0], "key": 0, "mark": mark, "at": at}
            for at, mark in enumerate(steps.split())
        ),
    ]

    assert bool(violations(notes)) == is_wrong
