"""Test the checks of the torture test's watchers without a cluster."""

import math

import pytest

from tests.faults.torture.watchers import Call, check_calls

WRITES = {1: 10.0, 2: 100.0}


@pytest.mark.parametrize(
    ("call", "problems"),
    [
        (Call(12, 101, 2), []),
        (Call(12, 110, None), []),
        (Call(12, 115, None), ["stopped silently for 15.0 s at 1"]),
        (Call(12, 115, 2), ["stopped silently for 15.0 s at 1"]),
        (Call(99, 101, 1), []),
        (Call(101, 102, 1), ["returned the stale 1 with max_age=0.0"]),
        (Call(102, 102, 1, 3.0), []),
        (Call(104, 104, 1, 3.0), ["returned the stale 1 with max_age=3.0"]),
        (Call(12, 12, 0, math.inf), ["went back in time from 1 to 0"]),
    ],
)
def test_a_call_is_judged_by_the_writes_and_the_last_result(
    call: Call, problems: list[str]
) -> None:
    assert list(check_calls([Call(11, 11, 1), call], WRITES, 12.0)) == problems
