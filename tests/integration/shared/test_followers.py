"""Test many subscribers in one process that follow changes to the shared state."""

import threading
from collections.abc import Iterator
from typing import Any

import pytest

from raft import Raft
from raft.shared import DictChange, Shared, SharedMachine
from raft.testing.cluster import Cluster, wait_for

WAIT_TIMEOUT = 20.0  # seconds
FOLLOWERS = 10


class Target:
    """A node, and how many questions are open that wait for changes."""

    def __init__(self, node: Raft) -> None:
        self.node = node
        self.call = node.call
        self.open: list[bytes] = []

    def query(self, question: bytes, timeout: float | None, *, is_consistent: bool = True) -> Any:
        """Ask the node."""
        if b"watch" not in question:
            return self.node.query(question, timeout, is_consistent=is_consistent)
        self.open.append(question)
        try:
            return self.node.query(question, timeout, is_consistent=is_consistent)
        finally:
            self.open.remove(question)


@pytest.fixture
def target() -> Iterator[Target]:
    with Cluster(1, make_fsm=SharedMachine) as cluster:
        yield Target(cluster.leader().node)


def follow(shared: Shared) -> list[list[DictChange]]:
    """Begin to follow a dict on many threads; return what each of them is told."""
    told: list[list[DictChange]] = [[] for _ in range(FOLLOWERS)]

    def run(mine: list[DictChange]) -> None:
        for change in shared.dict("flags").watch(since=0):
            mine.append(change)
            if change.key == "end":
                return

    for mine in told:
        threading.Thread(target=run, args=[mine], daemon=True).start()
    return told


@pytest.mark.slow
def test_all_hear_each_change_once_and_by_one_question(target: Target) -> None:
    shared = Shared(target, timeout=WAIT_TIMEOUT)
    flags = shared.dict("flags")
    told = follow(shared)

    versions = [flags.set("a", number) for number in range(100)]

    def is_one_open() -> bool:
        versions.append(flags.set("a", 0))
        return len(target.open) == 1

    wait_for(is_one_open, WAIT_TIMEOUT, "one question for all")
    versions.append(flags.set("end", 0))
    wait_for(
        lambda: all(mine[-1:] and mine[-1].key == "end" for mine in told), WAIT_TIMEOUT, "the end"
    )
    assert [[change.version for change in mine] for mine in told] == [versions] * FOLLOWERS


def test_they_hear_what_another_state_has(target: Target) -> None:
    shared = Shared(target, timeout=WAIT_TIMEOUT)
    flags = shared.dict("flags")
    told = follow(shared)
    wait_for(
        lambda: flags.set("a", 1) and len(target.open) == 1, WAIT_TIMEOUT, "one question for all"
    )

    snapshot = target.node.snapshot()
    snapshot.result(WAIT_TIMEOUT)
    meta, reader = snapshot.open()
    with reader:
        flags.update({"a": 2, "b": 2})
        target.node.restore(meta, reader)
    flags.set("end", 3)

    wait_for(
        lambda: all(mine[-1:] and mine[-1].key == "end" for mine in told), WAIT_TIMEOUT, "the end"
    )
    for mine in told:
        known = {change.key: change.value for change in mine}
        assert {"b": None} | known == {"a": 1, "b": None, "end": 3}


def test_each_hears_of_his_own_keys_though_there_are_many(
    target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.shared.client.connection._MAX_PREFIX_WATCHES", 3)
    flags = Shared(target, timeout=WAIT_TIMEOUT).dict("flags")
    since = flags.set("begin", 0)
    told: dict[str, DictChange] = {}

    def run(key: str) -> None:
        told[key] = next(iter(flags.watch(key, since=since)))

    for number in range(FOLLOWERS):
        threading.Thread(target=run, args=[str(number)], daemon=True).start()
    wait_for(lambda: len(target.open) >= 3, WAIT_TIMEOUT, "the questions")
    assert len(target.open) < FOLLOWERS
    for number in range(FOLLOWERS):
        flags.set(str(number), number)

    wait_for(lambda: len(told) == FOLLOWERS, WAIT_TIMEOUT, "the changes")
    assert {key: change.value for key, change in told.items()} == {str(n): n for n in range(10)}


def test_a_slow_watcher_catches_up_without_blocking_others(
    target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft.shared.fsm.watches._MAX_CHANGES", 5)
    shared = Shared(target, timeout=WAIT_TIMEOUT)
    flags = shared.dict("flags")
    slow = flags.watch(since=flags.set("a", 0))
    told = follow(shared)
    flags.set("a", 1)
    assert next(slow).value == 1
    wait_for(
        lambda: flags.set("a", 2) and len(target.open) == 1, WAIT_TIMEOUT, "one question for all"
    )

    for number in range(3, 20):
        flags.set("a", number)
    last = flags.set("end", 0)

    assert last in (change.version for change in slow)
    wait_for(
        lambda: all(mine[-1:] and mine[-1].key == "end" for mine in told), WAIT_TIMEOUT, "the end"
    )
