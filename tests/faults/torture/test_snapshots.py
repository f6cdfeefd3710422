"""Test the checks of `make faults NAME=torture ARGS=--snapshots` without a cluster."""

from types import SimpleNamespace

import pytest

from tests.faults.torture import snapshots
from tests.faults.torture.clients import History
from tests.faults.torture.slow_registers import snapshot_spans
from tests.faults.torture.snapshots import Answer, OwnWrite, SessionClient, count_within


def test_a_request_that_waited_for_the_end_of_a_snapshot_is_not_counted() -> None:
    spans = snapshot_spans("slow snapshot from=10 to=20\nslow snapshot from=30 to=40\n")
    answers = [Answer("write", 11, 19), Answer("read", 11, 21), Answer("read", 11, 31)]

    assert count_within(answers, spans) == {"write": 1}


@pytest.mark.parametrize(
    ("is_tcp", "has_moved", "has_waited", "violations"),
    [
        (False, False, True, 1),
        (False, True, False, 0),
        (True, False, True, 1),
        (True, True, False, 1),
        (True, True, True, 0),
    ],
)
def test_only_a_restart_or_a_leaderless_move_excuses_a_missing_write(
    is_tcp: bool,
    has_moved: bool,
    has_waited: bool,
    violations: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(snapshots, "_CATCH_UP_TIMEOUT", 0.0 if has_waited else float("inf"))
    line = SimpleNamespace(
        is_tcp=is_tcp,
        home=SimpleNamespace(note=print),
        epoch=lambda: int(has_moved),
        ask=lambda _: {"ok": False},
    )
    client = SessionClient(SimpleNamespace(has_go=False, servers={}), History(), 0, line)

    client._look_for(OwnWrite("a", "1.1", epoch=0))

    assert len(client.wrong) == violations
