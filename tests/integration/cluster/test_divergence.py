"""Test that the leader compares all state machines and identifies a server that has diverged."""

import json
import queue
import random
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from raft import FSMError, Log, Observation, Observer, ReplicaComparison, ReplicaDivergedObservation
from raft.cli.admin import EXIT_FAILED, EXIT_OK, EXIT_UNHEALTHY
from raft.cli.main import main
from raft.endpoint import Endpoint
from raft.interfaces import VersionedFSM
from raft.sessions import ExactlyOnce
from raft.state import StateMachine
from raft.testing.cluster import SCALE, Cluster
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT, apply_count, hand_over, setting

pytestmark = pytest.mark.slow


class DigestFSM(RecordingFSM):
    """Tells its commands; one that is told to drift adds what it should not."""

    drift = b""
    asked = 0

    def digest(self) -> bytes:
        self.asked += 1
        return b",".join(self.commands()) + self.drift


class BatchFSM(DigestFSM):
    def apply_batch(self, logs: Sequence[Log]) -> list[Any]:
        return [self.apply(log) for log in logs]


class RollingFSM(DigestFSM):
    """Rolls dice where a command should have brought the number."""

    def apply(self, log: Log) -> Any:
        self.drift += random.randbytes(1)
        return super().apply(log)


@pytest.mark.parametrize("make_fsm", [DigestFSM, BatchFSM, lambda: ExactlyOnce(DigestFSM())])
def test_equal_state_machines_are_found_equal_while_commands_come(make_fsm: Any) -> None:
    with Cluster(3, make_fsm=make_fsm) as cluster:
        leader = cluster.leader()
        futures = [leader.node.apply(b"%d" % n) for n in range(300)]

        found = leader.node.compare_replicas(WAIT_TIMEOUT)

        assert found == ReplicaComparison(found.index, (), ())
        assert {future.error(WAIT_TIMEOUT) for future in futures} == {None}


def test_the_one_that_differs_is_named(caplog: pytest.LogCaptureFixture) -> None:
    with Cluster(3, make_fsm=DigestFSM) as cluster:
        leader = cluster.leader()
        odd = cluster.followers()[0]
        odd.fsm.drift = b"!"

        assert leader.node.compare_replicas(WAIT_TIMEOUT).different == (odd.id,)

        odd.fsm.drift, leader.fsm.drift = b"", b"!"
        assert leader.node.compare_replicas(WAIT_TIMEOUT).different == (leader.id,)
    assert f"the state machine of {odd.id} differs from the others" in caplog.text


def test_a_dataclass_is_compared_only_with_servers_of_its_version() -> None:
    """A version that adds a field has another digest, although the data is the same."""

    @dataclass
    class Old(StateMachine):
        sold: int = 0

    @dataclass
    class New(Old, VersionedFSM):
        version = 1
        rules: int = 0

        def use_version(self, version: int) -> None:
            self.rules = version

    with Cluster(3, make_fsm=Old) as cluster:
        upgraded = cluster.followers()[0]
        upgraded.make_fsm = New
        cluster.restart(upgraded)
        cluster.wait_for(upgraded.node.is_ready, WAIT_TIMEOUT)
        if cluster.leader() is upgraded:
            hand_over(cluster)
        leader = cluster.leader()
        (drifting,) = [each for each in cluster.followers() if each is not upgraded]

        found = leader.node.compare_replicas(None)
        assert (found.different, found.silent) == ((), (upgraded.id,))
        assert "differ" not in " ".join(leader.node.explain())

        drifting.fsm.sold = 1
        assert set(leader.node.compare_replicas(None).different) == {leader.id, drifting.id}


def test_a_restart_mends_no_state() -> None:
    with Cluster(3, make_fsm=DigestFSM) as cluster:
        leader = cluster.leader()
        odd, well = cluster.followers()
        odd.fsm.drift = b"!"
        assert leader.node.compare_replicas(WAIT_TIMEOUT).different == (odd.id,)

        for each in (well, odd):
            cluster.restart(each)
            apply_count(leader, 1)
            cluster.assert_same_state()  # it has answered the leader

        # Not always the first: the next heartbeat to who has restarted may not have left yet.
        said = "\n".join(leader.node.explain())
        assert f"The state of {odd.id} differs from that of the others" in said


def test_comparison_reports_an_unreachable_replica_and_both_sides_of_a_tie(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Cluster(3, make_fsm=DigestFSM) as cluster:
        leader = cluster.leader()
        down, other = cluster.followers()
        cluster.disconnect(down)
        other.fsm.drift = b"!"

        found = leader.node.compare_replicas(0.5 * SCALE)

        assert (set(found.different), found.silent) == ({leader.id, other.id}, (down.id,))
    assert caplog.text.count("Find out whose state is right") == 2


@pytest.mark.real_time
def test_an_operator_compares_them(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    address = f"unix://{tmp_path}/raft.sock"
    with Cluster(3, make_fsm=DigestFSM) as cluster, Endpoint(cluster.leader().node, address):
        assert main(["--socket", address, "compare"]) == EXIT_OK
        assert "all servers have the same state" in capsys.readouterr().out
        odd = cluster.followers()[0]
        odd.fsm.drift = b"!"

        assert main(["--socket", address, "compare", "--json"]) == EXIT_UNHEALTHY

        assert json.loads(capsys.readouterr().out)["different"] == [odd.id]


@pytest.mark.real_time
def test_a_comparison_waits_for_a_slow_digest_but_not_for_a_server_that_is_down(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    patience = 0.2 * SCALE
    monkeypatch.setattr("raft.engine.determinism.digest_comparison._DOWN_TIMEOUT", patience)
    address = f"unix://{tmp_path}/raft.sock"
    with (
        Cluster(3, make_fsm=DigestFSM) as cluster,
        Endpoint(cluster.leader().node, address),
        ThreadPoolExecutor() as pool,
    ):
        leader, (down, slow) = cluster.leader(), cluster.followers()
        digest, asked = slow.fsm.digest(), queue.Queue[Future[bytes]]()

        def start_digest() -> Future[bytes]:
            asked.put(future := Future[bytes]())
            return future

        def silence() -> float:
            return next(p.last_contact or 0.0 for p in leader.node.peers() if p.id == down.id)

        slow.fsm.digest = start_digest
        cluster.disconnect(down)
        status = pool.submit(main, ["--socket", address, "compare", "--json"])
        future, limit = asked.get(timeout=WAIT_TIMEOUT), silence() + 2 * patience
        cluster.wait_for(lambda: silence() > limit)
        future.set_result(digest)

        assert status.result(WAIT_TIMEOUT) == EXIT_FAILED

    found = json.loads(capsys.readouterr().out)
    assert (found["different"], found["silent"]) == ([], [down.id])


def test_a_state_machine_that_rolls_dice_is_found_within_an_interval() -> None:
    seen: queue.Queue[Observation] = queue.Queue()

    def is_wanted(observation: Observation) -> bool:
        return isinstance(observation.data, ReplicaDivergedObservation)

    with Cluster(
        3, configure=setting(compare_interval=0.2 * SCALE), make_fsm=RollingFSM
    ) as cluster:
        for member in cluster.members.values():
            member.node.register_observer(Observer(seen, filter=is_wanted))
        apply_count(cluster.leader(), 10)

        found = seen.get(timeout=WAIT_TIMEOUT).data

    assert isinstance(found, ReplicaDivergedObservation)
    assert found.server_id in cluster.members


class OwnNamesFSM(RecordingFSM):
    """Uses the names of the library's optional methods for something else."""

    digest = b""

    def query(self, sql: str, parameters: tuple[object, ...]) -> list[object]:
        return [sql, *parameters]


@pytest.mark.parametrize(
    "make_fsm", [RecordingFSM, OwnNamesFSM, lambda: ExactlyOnce(OwnNamesFSM())]
)
def test_a_state_machine_without_digest_and_query_of_ours_is_not_asked(make_fsm: Any) -> None:
    with Cluster(1, make_fsm=make_fsm) as cluster:
        node = cluster.leader().node

        with pytest.raises(FSMError, match=r"no method that can be called as digest\(\)"):
            node.compare_replicas(WAIT_TIMEOUT)
        with pytest.raises(FSMError, match=r"no method that can be called as query\(question\)"):
            node.query(b"", WAIT_TIMEOUT)


def test_a_digest_that_is_a_text_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    class TextFSM(RecordingFSM):
        def digest(self) -> str:
            return "0123"

    with Cluster(1, make_fsm=TextFSM) as cluster:
        node = cluster.leader().node

        found = [node.compare_replicas(0.2 * SCALE) for _ in range(2)]

        assert [each.silent for each in found] == [("n1",)] * 2
        assert node.explain() == []
    assert caplog.text.count("`digest` returned str, not bytes") == 1


def test_a_digest_error_marks_only_that_server_as_silent(caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> bytes:
        raise ValueError("no digest today")

    with Cluster(3, make_fsm=DigestFSM) as cluster:
        leader = cluster.leader()
        broken = cluster.followers()[0]
        broken.fsm.digest = fail

        found = leader.node.compare_replicas(0.5 * SCALE)

        assert (found.different, found.silent) == ((), (broken.id,))
        assert leader.node.apply(b"x").error(WAIT_TIMEOUT) is None


def test_a_server_that_starts_again_computes_no_digests_of_the_past() -> None:
    with Cluster(3, make_fsm=DigestFSM) as cluster:
        leader = cluster.leader()
        again = cluster.followers()[0]
        for _ in range(3):
            assert leader.node.compare_replicas(WAIT_TIMEOUT).silent == ()
        assert again.fsm.asked == 3

        cluster.restart(again)
        upto = leader.node.applied_index()
        cluster.wait_for(lambda: again.node.applied_index() >= upto, what="the log, again")

        assert again.fsm.asked == 0


class OldFSM(RecordingFSM):
    """Does not know what a newer version does."""

    def apply(self, log: Log) -> Any:
        if log.data == b"new":
            raise AttributeError("new")
        return super().apply(log)


@pytest.mark.parametrize("is_old", [True, False])
def test_versions_that_answer_a_command_differently_are_named_without_a_digest(
    is_old: bool,
) -> None:
    """Whether the leader is the old one or the new one among the three."""
    others = iter([OldFSM, RecordingFSM, RecordingFSM])
    with Cluster(3, make_fsm=lambda: next(others)()) as cluster:
        odd = next(m for m in cluster.members.values() if isinstance(m.fsm, OldFSM))
        leader = odd if is_old else next(m for m in cluster.members.values() if m is not odd)
        if cluster.leader() is not leader:
            hand_over(cluster, leader)
        cluster.wait_for(lambda: cluster.leader() is leader)
        leader.node.call(b"1")
        assert not leader.node.explain()

        leader.node.apply(b"new").error(WAIT_TIMEOUT)

        cluster.wait_for(lambda: "differs from that of a majority" in str(odd.node.explain()))
        named = f"another on {odd.id}", f"one result on {odd.id},"
        cluster.wait_for(lambda: any(i in str(cluster.leader().node.explain()) for i in named))
