"""Test how comparisons of replicas adapt to slow digests, in virtual time."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from raft.engine.determinism.digest_comparison import ReplicaComparer
from raft.status.machine_status import WithStatus
from raft.types import RaftState, ReplicaComparison

INDEX, NEVER = 7, float("inf")


class FakeCore:
    """The leader `n1`, whose servers each report the same digest at a given time."""

    local_id = "n1"
    metrics = None

    def __init__(self, ready_at: dict[str, float], replaced_at: float = NEVER) -> None:
        self.fsm_layers = [object()]
        self.now = 0.0
        self._ready_at = ready_at
        self._replaced_at = replaced_at  # when the leader reports the digest of a later entry
        self.runtime = self.main_exited = self
        self.state = SimpleNamespace(role=RaftState.LEADER)
        self.logger = Mock()

    def monotonic(self) -> float:
        return self.now

    def peer_headers(self) -> list[object]:
        return []

    def wait(self, seconds: float) -> bool:
        self.now += seconds
        return False

    def _server(self, server_id: str) -> SimpleNamespace:
        index = INDEX if self.now >= self._ready_at[server_id] else INDEX - 1
        if server_id == "n1" and self.now >= self._replaced_at:
            index += 1
        return SimpleNamespace(id=server_id, last_contact=0.0, digest=(index, bytes([index]) * 16))

    @property
    def header(self) -> SimpleNamespace:
        return self._server("n1")

    def peers(self) -> list[SimpleNamespace]:
        return [self._server("n2")]

    def compare(self, *, extend: bool) -> ReplicaComparison:
        submit = Mock(return_value=Mock(index=lambda: INDEX))
        return ReplicaComparer(cast(Any, self), submit, True).compare(30.0, extend=extend)


@pytest.mark.parametrize(
    ("own", "peer", "silent", "seconds"),
    [
        (60, 150, (), 150),
        (60, NEVER, ("n2",), 180),
        (0, NEVER, ("n2",), 30),
        (NEVER, 0, ("n1",), 600),
    ],
)
def test_a_periodic_comparison_waits_in_proportion_to_the_leaders_digest(
    own: float, peer: float, silent: tuple[str, ...], seconds: float
) -> None:
    core = FakeCore({"n1": own, "n2": peer})

    assert core.compare(extend=True) == ReplicaComparison(INDEX, (), silent)
    assert core.now == pytest.approx(seconds, abs=1)


def test_a_requested_comparison_keeps_its_timeout() -> None:
    core = FakeCore({"n1": 60, "n2": 60})

    assert core.compare(extend=False) == ReplicaComparison(INDEX, (), ("n1", "n2"))
    assert core.now == pytest.approx(30, abs=1)


def test_a_digest_still_counts_after_a_later_one_has_replaced_it() -> None:
    core = FakeCore({"n1": 1, "n2": 20}, replaced_at=10)

    assert core.compare(extend=False) == ReplicaComparison(INDEX, (), ())


@pytest.mark.parametrize(
    ("seconds", "is_alone", "times"),
    [(0.01, False, [600, 1200, 1800, 2400]), (0.2, False, [1200, 2400]), (0.2, True, [])],
)
def test_the_interval_of_a_dataclass_grows_with_the_time_of_its_digest(
    seconds: float, is_alone: bool, times: list[float]
) -> None:
    core, machine, compared_at = cast(Any, FakeCore({})), WithStatus(), list[float]()
    core.fsm_layers, core.is_alone = [machine], lambda: is_alone
    core.config = SimpleNamespace(compare_interval=600.0)
    core.main_exited = SimpleNamespace(wait=lambda pause: core.wait(pause) or core.now > 2400)
    machine._raft_status.digest_seconds = seconds
    comparer = cast(Any, ReplicaComparer(core, Mock(), True))
    comparer.compare = lambda *_, **__: compared_at.append(core.now)

    comparer.run()

    assert compared_at == times
