"""Test `Raft.call`, which submits a command through any server, leader or follower."""

import threading
import time
from collections.abc import Callable
from typing import Any

import pytest

from raft import (
    FSM,
    CommandTooLargeError,
    DeadlockError,
    EnqueueTimeoutError,
    Log,
    NotLeaderError,
    RaftShutdownError,
)
from raft.sessions import ExactlyOnce
from raft.testing.cluster import SCALE, Cluster, wait_for
from raft.testing.fsm import RecordingFSM
from tests.integration.cluster.helpers import WAIT_TIMEOUT, setting


def test_every_server_takes_commands_and_shows_them_at_once() -> None:
    with Cluster(3) as cluster:
        cluster.leader()
        for number, member in enumerate(cluster.running() * 3, 1):
            command = b"%d" % number

            assert member.node.call(command, WAIT_TIMEOUT) == number

            assert member.fsm.commands()[-1] == command, "a read after the write shows it"
        cluster.assert_same_state()


@pytest.mark.slow
@pytest.mark.real_time
def test_many_callers_of_one_follower_get_each_their_own_answer() -> None:
    with Cluster(3) as cluster:
        cluster.leader()
        follower = cluster.followers()[0]
        answers: dict[bytes, int] = {}

        def work(name: int) -> None:
            for n in range(20):
                command = b"%d-%d" % (name, n)
                answers[command] = follower.node.call(command, WAIT_TIMEOUT)

        at_once(work, 8)

        commands = follower.fsm.commands()
        assert sorted(commands) == sorted(answers), "each was applied once"
        assert {c: i for i, c in enumerate(commands, 1)} == answers


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, ExactlyOnce])
def test_call_extensions_reach_every_state_machine(wrap: Callable[[FSM], FSM]) -> None:
    """Whichever server is asked. What the node itself adds is not disturbed."""
    seen: dict[bytes, list[bytes]] = {}

    class Looking(RecordingFSM):
        def apply(self, log: Log) -> Any:
            seen.setdefault(log.data, []).append(log.extensions)
            return super().apply(log)

    with Cluster(3, make_fsm=lambda: wrap(Looking())) as cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]

        assert leader.node.call(b"1", WAIT_TIMEOUT, extensions=b"call/n2/\0x") == 1
        assert follower.node.call(b"2", WAIT_TIMEOUT, extensions=b"once/n1/\0y") == 2
        with pytest.raises(TypeError, match="extensions"):
            leader.node.call(b"3", extensions="text")

        wait_for(lambda: [len(found) for found in seen.values()] == [3, 3], WAIT_TIMEOUT)
    assert all(found.endswith(b"\0call/n2/\0x") for found in seen[b"1"])
    assert all(found.endswith(b"\0once/n1/\0y") for found in seen[b"2"])


@pytest.mark.parametrize("lease", [False, True])
def test_every_server_can_be_read_as_of_now(lease: bool) -> None:
    with Cluster(3, configure=setting(lease_reads=lease)) as cluster:
        cluster.leader()
        for number in range(1, 10):
            writer, reader = (cluster.running()[(number + k) % 3] for k in (0, 1))
            writer.node.call(b"%d" % number, WAIT_TIMEOUT)

            index = reader.node.read_barrier(lease=lease).result(WAIT_TIMEOUT)

            assert len(reader.fsm.commands()) == number
            assert reader.node.applied_index() >= index


class Counted(RecordingFSM):
    """Says how many commands it has."""

    def query(self, question: bytes) -> int:
        return len(self.commands()) + len(question)


@pytest.mark.slow
def test_every_server_answers_questions() -> None:
    with Cluster(3, make_fsm=Counted) as cluster:
        cluster.leader()
        for number in range(1, 10):
            writer, reader = (cluster.running()[(number + k) % 3] for k in (0, 1))
            writer.node.call(b"%d" % number, WAIT_TIMEOUT)

            assert reader.node.query(b"", WAIT_TIMEOUT) == number
            assert writer.node.query(b"", WAIT_TIMEOUT, is_consistent=False) == number

        alone = cluster.followers()[0]
        cluster.disconnect(alone)
        wait_for(lambda: not alone.node.leader_with_id()[1], what="the loss of the leader")
        assert alone.node.query(b"1", 1.0, is_consistent=False) == 10
        with pytest.raises((NotLeaderError, TimeoutError)):
            alone.node.query(b"1", 0.1 * SCALE)
        with pytest.raises(TypeError, match="encode it first"):
            alone.node.query("1")  # type: ignore[arg-type]


def test_a_server_without_a_leader_says_that_it_cannot_be_read() -> None:
    with Cluster(3) as cluster:
        cluster.leader()
        alone = cluster.followers()[0]
        cluster.disconnect(alone)
        wait_for(lambda: not alone.node.leader_with_id()[1], what="the loss of the leader")

        error = alone.node.read_barrier(timeout=0.1 * SCALE).exception(WAIT_TIMEOUT)

        assert isinstance(error, NotLeaderError)
        assert "failed to get a read index" in str(error)


def at_once(work: Callable[[int], None], count: int) -> None:
    threads = [threading.Thread(target=work, args=(n,), daemon=True) for n in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@pytest.mark.slow
def test_a_command_waits_for_a_leader_and_outlives_the_last_one() -> None:
    with Cluster(3) as cluster:
        leader = cluster.leader()
        follower = cluster.followers()[0]
        follower.node.call(b"before", WAIT_TIMEOUT)

        cluster.stop(leader)

        assert follower.node.call(b"after", WAIT_TIMEOUT) == 2
        assert follower.fsm.commands() == [b"before", b"after"]


def test_without_a_leader_the_command_certainly_has_no_effect() -> None:
    with Cluster(3) as cluster:
        cluster.leader()
        alone, *others = [*cluster.followers(), cluster.leader()]
        cluster.disconnect(alone)
        wait_for(lambda: not alone.node.leader_with_id()[1], what="the loss of the leader")

        with pytest.raises(EnqueueTimeoutError, match="no leader"):
            alone.node.call(b"x", 0.1 * SCALE)

        cluster.heal(alone)
        others[0].node.call(b"y", WAIT_TIMEOUT)
        assert cluster.assert_same_state() == [b"y"]


def test_a_member_without_a_vote_forwards_too() -> None:
    with Cluster(2) as cluster:
        leader = cluster.leader()
        reader = cluster.add()
        leader.node.add_nonvoter(reader.id, reader.address).result(WAIT_TIMEOUT)

        assert reader.node.call(b"x", WAIT_TIMEOUT) == 1


def test_a_command_that_is_too_large_is_refused_where_it_is_given() -> None:
    with Cluster(2, configure=setting(max_command_bytes=10)) as cluster:
        cluster.leader()
        for member in cluster.running():
            assert member.node.call(b"x" * 10, WAIT_TIMEOUT)
            with pytest.raises(CommandTooLargeError):
                member.node.call(b"x" * 11, WAIT_TIMEOUT)
            with pytest.raises(TypeError, match="encode it first"):
                member.node.call("x", WAIT_TIMEOUT)  # type: ignore[arg-type]


class Caller(RecordingFSM):
    """Calls its own node, which can never end."""

    node: Any = None

    def apply(self, log: Log) -> int:
        self.node.call(b"inner")
        return super().apply(log)


def test_the_state_machine_must_not_call_its_own_node() -> None:
    with Cluster(2, make_fsm=Caller) as cluster:
        cluster.leader()
        for member in cluster.running():
            member.fsm.node = member.node

        with pytest.raises(Exception, match="must not wait for its own node") as raised:
            cluster.followers()[0].node.call(b"x", WAIT_TIMEOUT)

        assert isinstance(raised.value.__cause__ or raised.value, DeadlockError)


@pytest.mark.real_time
def test_shutting_down_answers_who_waits() -> None:
    with Cluster(3) as cluster:
        cluster.leader()
        alone = cluster.followers()[0]
        cluster.disconnect(alone)
        wait_for(lambda: not alone.node.leader_with_id()[1], what="the loss of the leader")
        errors: list[BaseException] = []

        def call() -> None:
            try:
                alone.node.call(b"x", None)
            except RaftShutdownError as error:
                errors.append(error)

        caller = threading.Thread(target=call, daemon=True)
        caller.start()
        time.sleep(0.05)
        cluster.stop(alone)
        caller.join(WAIT_TIMEOUT)

        assert not caller.is_alive()
        assert len(errors) == 1
        with pytest.raises(RaftShutdownError):
            alone.node.call(b"y", 1.0)
