"""Test the torture test's checker for durable functions."""

import pytest

from tests.faults.torture.runs import STEPS, violations

NOTES = [
    {"kind": "started", "order": "o", "number": 1},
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
        ({"kind": "started", "order": "o", "number": 2}, "two runs"),
        ({"kind": "ended", "number": 1, "result": "TimeoutError()"}, "has ended with"),
    ],
)
def test_what_does_not_fit_is_told(more, wrong):
    found = violations([*NOTES, more])

    assert [wrong in text for text in found] == ([True] if wrong else [])
