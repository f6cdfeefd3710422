"""Test the storage backend for the `limits` package.

`tests.integration.contrib.suites` runs that package's own storage tests against the backend.
"""

from pathlib import Path

import pytest
from limits import parse
from limits.strategies import (
    FixedWindowRateLimiter,
    MovingWindowRateLimiter,
    SlidingWindowCounterRateLimiter,
)

from raft.contrib.limits import RaftStorage
from raft.errors import InvalidConfigError
from raft.shared.client.connection import SharedConnection, get_client
from raft.shared.fsm.commands import HitMovingWindow
from tests.support.spies import record_connect_timeouts

TWO = parse("2 per hour")


@pytest.fixture
def storage(address: str) -> RaftStorage:
    return RaftStorage(address.replace("unix", "raft"))


@pytest.mark.slow
def test_a_node_that_does_not_run_is_not_healthy(tmp_path: Path) -> None:
    assert RaftStorage(f"raft://{tmp_path}/raft.sock").check() is False


def test_a_call_waits_for_as_long_as_the_option_says(tmp_path: Path, monkeypatch) -> None:
    timeouts = record_connect_timeouts(monkeypatch)
    with pytest.raises(TimeoutError):
        RaftStorage(f"raft://{tmp_path}/raft.sock", timeout="0.2").get("a")

    assert sum(timeouts) <= 0.2
    assert timeouts


def test_all_storages_of_a_process_have_one_client(address: str, storage: RaftStorage) -> None:
    assert storage.check()
    assert storage._parts.node is get_client(address)


def test_strategies_count_apart(storage: RaftStorage) -> None:
    kinds = (FixedWindowRateLimiter, MovingWindowRateLimiter, SlidingWindowCounterRateLimiter)
    limiters = [kind(storage) for kind in kinds]

    assert [[each.hit(TWO, "ann") for each in limiters] for _ in range(3)] == [
        [True] * 3,
        [True] * 3,
        [False] * 3,
    ]
    for each in limiters:
        each.clear(TWO, "ann")
        assert each.hit(TWO, "ann")


@pytest.mark.slow
def test_a_fixed_window_begins_anew_where_an_early_release_kept_times(
    address: str, storage: RaftStorage
) -> None:
    SharedConnection(address).apply(
        HitMovingWindow("rate/limits", TWO.key_for("ann"), 2, 3600.0, 1)
    )

    limiter = FixedWindowRateLimiter(storage)

    assert [limiter.hit(TWO, "ann") for _ in range(3)] == [True, True, False]


def test_a_very_long_key_is_rate_limited(storage: RaftStorage) -> None:
    limiter = MovingWindowRateLimiter(storage)

    assert [limiter.hit(TWO, "x" * 20_000) for _ in range(3)] == [True, True, False]


def test_a_moving_window_of_too_many_hits_is_refused(storage: RaftStorage) -> None:
    with pytest.raises(InvalidConfigError, match="Use the sliding-window-counter strategy"):
        MovingWindowRateLimiter(storage).hit(parse("100001 per hour"))
