"""Test that `ExactlyOnce` applies each command once and returns its result across failovers."""

import dataclasses
import threading

import pytest

from raft import InvalidConfigError
from raft.sessions import ExactlyOnce
from raft.testing.cluster import Cluster, wait_for
from raft.testing.fsm import BatchingRecordingFSM, RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT


def once() -> ExactlyOnce:
    return ExactlyOnce(RecordingFSM())


def once_in_batches() -> ExactlyOnce:
    return ExactlyOnce(BatchingRecordingFSM())


@pytest.mark.slow
@pytest.mark.timeout(60)
@pytest.mark.parametrize("make", [once, once_in_batches])
@pytest.mark.real_time
def test_no_caller_is_left_in_doubt_when_leaders_are_lost(make: type[ExactlyOnce]) -> None:
    with Cluster(3, make_fsm=make) as cluster:
        cluster.leader()
        caller = cluster.followers()[0]
        answers: dict[bytes, int] = {}
        failures: list[BaseException] = []
        is_over = threading.Event()

        def work(name: int) -> None:
            n = 0
            while not is_over.is_set():
                n += 1
                command = b"%d-%d" % (name, n)
                try:
                    answers[command] = caller.node.call(command, WAIT_TIMEOUT)
                except Exception as error:  # noqa: BLE001 - reported below
                    failures.append(error)

        threads = [threading.Thread(target=work, args=(n,), daemon=True) for n in range(4)]
        for thread in threads:
            thread.start()
        for _ in range(2):
            count = len(answers)
            wait_for(lambda count=count: len(answers) > count + 50, what="more answers")
            leader = cluster.leader()
            if leader is not caller:
                cluster.disconnect(leader)
                wait_for(lambda old=leader: cluster.leader() is not old, what="another leader")
                cluster.heal(leader)
        is_over.set()
        for thread in threads:
            thread.join(WAIT_TIMEOUT)

        assert failures == []
        commands = caller.fsm.fsm.commands()
        assert {c: i for i, c in enumerate(commands, 1)} == answers, (
            "each once, and with its answer"
        )


def test_an_operation_id_counts_once_whichever_server_is_asked() -> None:
    with Cluster(3, make_fsm=once) as cluster:
        cluster.leader()
        for member in cluster.running():
            assert member.node.call(b"buy", WAIT_TIMEOUT, operation_id="order-17") == 1
            assert member.fsm.fsm.commands() == [b"buy"]

        assert cluster.running()[0].node.call(b"buy", WAIT_TIMEOUT, operation_id="order-18") == 2


def test_answers_outlive_a_restart() -> None:
    with Cluster(1, make_fsm=once) as cluster:
        member = cluster.leader()
        member.node.call(b"buy", WAIT_TIMEOUT, operation_id="order-17")
        member.node.snapshot().result(WAIT_TIMEOUT)

        again = cluster.restart(member)
        cluster.leader()

        assert again.node.call(b"buy", WAIT_TIMEOUT, operation_id="order-17") == 1
        assert again.fsm.fsm.commands() == [b"buy"]


def test_a_server_is_not_started_without_it_any_more() -> None:
    """Its state machine would apply each command as often as it is in the log."""
    with Cluster(1, make_fsm=once) as cluster:
        member = cluster.leader()
        for _ in range(2):
            member.node.call(b"buy", WAIT_TIMEOUT, operation_id="order-17")

        again = cluster.restart(dataclasses.replace(member, make_fsm=RecordingFSM))

        wait_for(lambda: again.node.failure is not None)
        assert "raft.sessions.ExactlyOnce" in str(again.node.failure)


def test_an_operation_id_wants_a_machine_that_looks_at_it() -> None:
    with Cluster(1) as cluster:
        node = cluster.leader().node

        with pytest.raises(InvalidConfigError, match="ExactlyOnce"):
            node.call(b"x", operation_id="order-17")


@pytest.mark.parametrize("operation_id", ["a\nb", "x" * 2000])
def test_an_operation_id_is_a_name(operation_id: str) -> None:
    with (
        Cluster(1, make_fsm=once) as cluster,
        pytest.raises(InvalidConfigError, match="operation_id"),
    ):
        cluster.leader().node.call(b"x", operation_id=operation_id)


def test_the_machine_inside_is_checked_too() -> None:
    class Half:
        def apply(self, log: object) -> None:
            """Has no snapshots."""

    with pytest.raises(TypeError, match="Half is not a state machine"):
        Cluster(1, make_fsm=lambda: ExactlyOnce(Half()))  # type: ignore[arg-type]
