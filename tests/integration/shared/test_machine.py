"""Test the state machine behind the shared primitives, one command at a time."""

import io
import random
import time
from typing import Any

import pytest

from raft.encoding import values as encoding
from raft.encoding.values import dump_value, load_value
from raft.engine.fsm.faults import is_machine_fault
from raft.engine.fsm.state_machine import Applier
from raft.errors import FSMError, RaftError, SnapshotError
from raft.interfaces import take_fsm_snapshot
from raft.shared import SharedFullError, SharedMachine
from raft.shared.fsm.commands import V1_PREFIX
from raft.shared.fsm.keyspace import LogClock
from raft.shared.fsm.machine import SharedFSM
from raft.testing.fsm import BatchingRecordingFSM, ConfigurationRecordingFSM, RecordingFSM
from raft.testing.script import ScriptedNode, configuration_entry, servers
from raft.types import Log, LogType
from tests.amounts import amount
from tests.faults.simulation.worlds import simulate_eventfully
from tests.integration.shared.tables import SECOND, packed
from tests.support.spies import record_calls


class Machine:
    """A table, and the log that it applies."""

    def __init__(self, own: Any = None) -> None:
        self.table = SharedFSM(own)
        self.index, self.term, self.now = 0, 1, 1_700_000_000 * SECOND

    def do(self, *command: Any, after: float = 0.0) -> Any:
        self.index += 1
        self.now += round(after * SECOND)
        data = V1_PREFIX + dump_value(list(command))
        return self.table.apply(Log(self.index, self.term, LogType.COMMAND, data, b"", self.now))

    def ask(self, *question: Any) -> Any:
        return self.table.query(V1_PREFIX + dump_value(list(question)))

    def keys(self, part: str = "p") -> set[str]:
        return set(self.ask("list", part, "", "", 100))


def test_time_is_never_ahead_whatever_clocks_show() -> None:
    """Leaders come and go, and their clocks are wrong by up to an hour."""
    for seed in range(100):
        chance, clock, term = random.Random(seed), LogClock(), 1
        real, skew = 0.0, chance.uniform(-3600, 3600)
        for index in range(1, 200):
            real += chance.choice((0.001, 0.5, 3.0, 9.0))
            if chance.random() < 0.05:
                term, skew = term + 1, chance.uniform(-3600, 3600)
            stamp = round((1e9 + real + skew) * SECOND)
            clock = clock.after(Log(index, term, appended_at=stamp))
            assert clock.now <= real * SECOND


def test_a_key_expires_at_the_first_command_after_its_deadline() -> None:
    machine = Machine()
    machine.do("set", "p", {"a": b"1", "b": b"2"}, 5.0, None)
    machine.do("delete", "", [], None, after=4.9)
    assert machine.keys() == {"a", "b"}
    machine.do("keep", "p", "b", None, 5.0)

    wake = machine.table.wake()
    assert wake is not None
    assert (wake.at - machine.now) / SECOND == pytest.approx(0.1)
    machine.do("delete", "", [], None, after=0.2)
    assert machine.keys() == {"b"}

    machine.term += 1  # the clocks of two leaders cannot be compared
    machine.do("delete", "", [], None, after=60)
    assert machine.keys() == {"b"}
    machine.do("delete", "", [], None, after=5)
    assert machine.keys() == set()
    assert machine.table.wake() is None


@pytest.mark.slow
def test_a_snapshot_has_all_and_what_comes_after_is_the_same() -> None:
    one, other = Machine(RecordingFSM()), Machine(RecordingFSM())
    for number in range(2500):
        one.do("set", f"p{number % 3}", {str(number): b"x"}, number % 7 or None, None)
    one.table.apply(Log(one.index + 1, 1, LogType.COMMAND, b"own"))
    state = packed(one.table)

    other.table.restore(io.BufferedReader(io.BytesIO(state)))  # type: ignore[arg-type]
    other.index, other.now = one.index, one.now

    assert packed(other.table) == state
    for machine in (one, other):
        machine.do("count", "n", "", 5, None, after=3)
    assert packed(other.table) == packed(one.table)
    assert other.table.keyspace.bytes == one.table.keyspace.bytes


def test_a_snapshot_with_long_keys_of_old_releases_can_be_restored() -> None:
    """Keys of 20,000 letters, whose snapshots they could not read themselves."""
    machine, other = Machine(), SharedFSM()
    machine.do("set", "dict/d", {"x" * 20_000: b"1"}, None, None)

    other.restore(io.BufferedReader(io.BytesIO(packed(machine.table))))  # type: ignore[arg-type]

    assert list(other.keyspace.namespaces["dict/d"]) == ["x" * 20_000]


@pytest.mark.parametrize("ahead", range(len(V1_PREFIX) + 1))
def test_the_parts_are_found_wherever_a_buffer_ends(ahead: int) -> None:
    """`peek` shows what is left of the buffer, which may be a part of the mark."""
    machine, other = Machine(), SharedFSM()
    machine.do("set", "dict/d", {"a": b"1"}, None, None)
    reader = io.BufferedReader(io.BytesIO(b"-" * ahead + packed(machine.table)), 16)  # type: ignore[arg-type]
    reader.read(ahead)

    other.restore(reader)

    assert list(other.keyspace.namespaces) == ["dict/d"]


def test_a_machine_that_keeps_its_state_gets_the_parts_back() -> None:
    own = SharedMachine(RecordingFSM())
    own.apply(
        Log(1, 1, LogType.COMMAND, V1_PREFIX + dump_value(["count", "counter/n", "", 5, None]))
    )
    again = SharedMachine(RecordingFSM())

    again.restore_sessions(io.BufferedReader(io.BytesIO(packed(own))))  # type: ignore[arg-type]

    assert again.query(V1_PREFIX + dump_value(["get", "counter/n", [""]]))[""][0] == dump_value(5)


def test_a_snapshot_leaves_in_pieces_that_are_bounded() -> None:
    machine, pieces = Machine(), []
    for number in range(12):
        machine.do("set", "dict/d", {str(number): bytes(400_000)}, None, None)

    class Sink(io.BytesIO):
        def write(self, data: Any) -> int:
            pieces.append(len(data))
            return len(data)

    take_fsm_snapshot(machine.table).persist(Sink())  # type: ignore[arg-type]

    assert max(pieces) < 1_500_000


@pytest.mark.slow
def test_renewals_leave_nothing_behind() -> None:
    machine = Machine()
    for number in range(20_000):
        machine.do("set", "dict/d", {str(number % 100): b"1"}, 3600.0, None)

    assert len(machine.table.keyspace.expiry_heap) < 2000


def test_of_those_who_wait_for_a_lock_one_is_woken() -> None:
    machine = Machine()
    machine.do("take", "lock/a", b"me", 15.0, 1)
    waiting = [machine.ask("watch", "lock/a", "", machine.table.keyspace.version) for _ in range(5)]
    others = machine.ask("watch", "lock/b", "", machine.table.keyspace.version)

    machine.do("leave", b"me", "lock/a")
    time.sleep(0.1)

    assert sum(future.done() for future in waiting) == 1
    assert not others.done()


def test_parts_can_be_added_to_a_state_machine_and_not_lose_one() -> None:
    old = RecordingFSM()
    old.apply(Log(1, 1, LogType.COMMAND, b"own"))
    state = packed(old)  # type: ignore[arg-type]

    table = SharedFSM(RecordingFSM())
    table.restore(io.BufferedReader(io.BytesIO(state)))  # type: ignore[arg-type]
    assert table.fsm.commands() == [b"own"]  # type: ignore[attr-defined]

    with pytest.raises(SnapshotError, match="pass that state machine to SharedMachine"):
        SharedFSM().restore(io.BufferedReader(io.BytesIO(state)))  # type: ignore[arg-type]
    with pytest.raises(SnapshotError, match="ends within a table"):
        SharedFSM().restore(io.BufferedReader(io.BytesIO(packed(SharedFSM())[:20])))  # type: ignore[arg-type]


class Shop(BatchingRecordingFSM, ConfigurationRecordingFSM):
    """Has all that a state machine may have."""

    def apply_batch(self, logs: Any) -> list[Any]:
        assert all(log.type is LogType.COMMAND for log in logs)
        return super().apply_batch(logs)

    def digest(self) -> memoryview:
        return memoryview(b"".join(self.commands()))


def test_a_state_machine_beside_the_parts_keeps_its_abilities() -> None:
    shop, node = Shop(), ScriptedNode(configuration=servers("n1"))
    machine = Applier(SharedMachine(shop), node.snapshots, None)
    shared = [V1_PREFIX + dump_value(each) for each in (["put", "q", b"1"], ["set", "p"])]
    commands = (b"a", b"b", shared[0], b"c", shared[1], b"d")
    logs = [Log(index, 1, LogType.COMMAND, data) for index, data in enumerate(commands, 2)]

    answers = machine.apply([configuration_entry(1, 1, servers("n1", "n2")), *logs])

    assert answers[:5] == [None, 1, 2, 1, 3]
    assert isinstance(answers[5].error, TypeError)  # the command lacks arguments
    assert answers[6] == 4
    assert [len(batch) for batch in shop.batches] == [2, 1, 1]
    assert [index for index, _ in shop.configurations] == [1]


@pytest.mark.parametrize("make_own", [Shop, lambda: None])
def test_servers_differ_if_their_parts_do(make_own: Any) -> None:
    one, other = (SharedMachine(make_own()) for _ in "12")
    assert one.digest() == other.digest()  # type: ignore[attr-defined]

    data = V1_PREFIX + dump_value(["put", "q", b"1"])
    one.apply(Log(1, 1, LogType.COMMAND, data, b"", SECOND))

    assert one.digest() != other.digest()  # type: ignore[attr-defined]


def test_a_full_table_refuses_and_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft.shared.fsm.machine._MAX_STATE_BYTES", 2000)
    machine = Machine()
    machine.do("set", "p", {"a": bytes(1000)}, None, None)

    for command in (
        ("set", "p", {"b": b"1", "c": bytes(900)}, None, None),
        ("put", "q", bytes(900)),
    ):
        with pytest.raises(SharedFullError, match="delete some keys"):
            machine.do(*command)

    assert machine.ask("sizes") == {"bytes": 1202, "keys": {"p": 1}}
    machine.do("delete", "p", None, None)
    assert machine.ask("sizes") == {"bytes": 0, "keys": {}}


@pytest.mark.parametrize(
    ("part", "key"), [("p", "k" * 1000), ("p" * 1000, "k")], ids=["key", "part"]
)
def test_the_names_of_deleted_keys_count_in_the_history(
    monkeypatch: pytest.MonkeyPatch, part: str, key: str
) -> None:
    monkeypatch.setattr("raft.shared.fsm.watches._MAX_HISTORY_BYTES", 3500)
    machine = Machine()

    _, version = machine.do("set", part, {key: b"1"}, None, None)
    machine.do("delete", part, None, None)

    assert machine.ask("watch", part, "", version)[0] == "changes"
    machine.do("set", part, {key: b"1"}, None, None)
    machine.do("delete", part, None, None)
    machine.do("set", part, {key: b"1"}, None, None)
    assert machine.ask("watch", part, "", version)[0] == "state"


def test_a_question_that_nobody_answers_fails_as_it_does_without_the_parts() -> None:
    with pytest.raises(FSMError, match="does not support queries"):
        SharedFSM().query(b"own")


@pytest.mark.parametrize("rest", [dump_value(["conjure", "p"]), b"bad", b"", b"\x81" * (7 << 20)])
def test_a_command_that_nobody_knows_harms_its_caller_alone(rest: bytes, monkeypatch) -> None:
    """One client could halt all servers for good, or hold them up for twelve seconds."""
    machine = SharedFSM()
    scanned = record_calls(monkeypatch, encoding, "_read_item_header")
    with pytest.raises((ValueError, TypeError, RaftError)) as caught:
        machine.apply(Log(1, 1, LogType.COMMAND, V1_PREFIX + rest, b"", SECOND))

    assert not is_machine_fault(caught.value)
    assert len(scanned) <= 1000


# ---- watching ----


def test_watchers_get_changes_or_the_whole_state() -> None:
    machine = Machine()
    machine.do("set", "p", {"a": b"1"}, None, None)
    kind, version, rows = machine.ask("watch", "p", "", -1)
    assert (kind, [row[0] for row in rows]) == ("state", ["a"])

    later = machine.ask("watch", "p", "a", version)
    machine.do("set", "p", {"b": b"2"}, None, None)
    assert not later.done()
    machine.do("delete", "p", ["a"], None)
    assert later.result(10)[2] == [("a", None, version + 2, "deleted")]

    assert len(machine.ask("watch", "p", "", version)[2]) == 2
    assert machine.ask("watch", "p", "", version + 99)[0] == "state"


def test_a_restored_backup_ends_the_past_that_watchers_know() -> None:
    machine = Machine()
    machine.do("set", "p", {"a": b"1"}, None, None)
    backup = packed(machine.table)
    machine.do("set", "p", {"a": b"2"}, None, None, after=1)
    _, known, *_ = machine.ask("watch", "p", "", -1)
    waiting = machine.ask("watch", "p", "", known)

    machine.table.restore(io.BufferedReader(io.BytesIO(backup)))  # type: ignore[arg-type]
    assert isinstance(waiting.exception(0), TimeoutError)  # who asks again gets the state
    machine.do("delete", "", [], None, after=1)  # changes nothing, and has a later version
    assert machine.ask("watch", "p", "", known)[0] == "state"
    machine.do("set", "p", {"b": b"3"}, None, None, after=1)

    kind, _, rows = machine.ask("watch", "p", "", known)
    assert (kind, [list(row[:2]) for row in rows]) == ("state", [["a", b"1"], ["b", b"3"]])


def test_a_watcher_too_far_behind_gets_the_full_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft.shared.fsm.watches._MAX_CHANGES", 5)
    machine = Machine()
    versions = [machine.do("set", "p", {str(n): b""}, None, None)[1] for n in range(20)]

    assert machine.ask("watch", "p", "", versions[-6])[0] == "changes"
    assert machine.ask("watch", "p", "", versions[-7])[0] == "state"


# ---- simulated clusters ----


def draw(chance: random.Random) -> bytes:
    part, key = f"p{chance.randrange(3)}", str(chance.randrange(5))
    ttl = chance.choice((None, 0.01, 1.0, 20.0))
    command = chance.choice(
        (
            ["set", part, {key: b"v"}, ttl, chance.choice((None, None, 0))],
            ["delete", part, [key], None],
            ["count", "n", key, chance.randrange(-3, 9), ttl],
            ["take", "lock", key.encode(), 1.0, 2],
            ["leave", key.encode(), "lock"],
            ["keep", "lock", "0", None, 1.0],
            ["keep", part, key, None, ttl],
            ["put", "queue", b"v"],
            ["take", "queue", key.encode(), 1.0, 0],
            ["leave", key.encode(), "queue"],
            ["delete", "", [], None],
        )
    )
    return V1_PREFIX + dump_value(command)


def check(table: SharedFSM) -> None:
    places = table.keyspace.namespaces.get("lock", {})
    assert len(places) <= 2
    assert all(item.owner for item in places.values())
    assert all(
        load_value(i.value) is not None for i in table.keyspace.namespaces.get("n", {}).values()
    )
    due = [
        item.due
        for part in table.keyspace.namespaces.values()
        for item in part.values()
        if item.due
    ]
    assert all(end > table.keyspace.clock.now for end in due)


@pytest.mark.slow
@pytest.mark.timeout(90)
def test_replicas_agree_through_crashes_and_snapshots() -> None:
    simulate_eventfully(SharedFSM, draw, check=check, at_least=amount(1, full=2))
