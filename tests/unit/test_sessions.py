"""Test that `ExactlyOnce` applies a duplicated command only once, identically on every replica."""

import cProfile
import hashlib
import io
import pickle
import random
from collections import OrderedDict

import pytest

from raft.encoding.values import dump_value
from raft.errors import InvalidConfigError, SnapshotError
from raft.sessions import (
    CLOCK_ENTRY,
    ExactlyOnce,
    Operation,
    Refused,
    _CachedResult,
    encode_limits,
    encode_open_session,
    join_extensions,
)
from raft.types import Log, LogType
from tests.unit.adders import Adder, BatchingAdder
from tests.unit.session_logs import hash_decisions

SECOND = 10**9
MINUTE = 60 * SECOND
HOUR = 3600 * SECOND


class Replica:
    """Applies a log in order, one entry at a time or in batches."""

    def __init__(self, machine=None, **options):
        self.machine = machine or Adder()
        self.fsm = ExactlyOnce(self.machine, **options)
        self.index = 0
        self.now = HOUR
        self.session = ""

    def log(self, data, extensions=b"", kind=LogType.COMMAND):
        self.index += 1
        return Log(self.index, 1, kind, data, extensions, self.now)

    def apply(self, data, extensions=b""):
        return self.fsm.apply(self.log(data, extensions))

    def wait(self, duration):
        """Let time pass, while others are at work."""
        for _ in range(-(-duration // MINUTE)):
            self.now += min(duration, MINUTE)
            duration -= MINUTE
            self.apply(b"0", encode_open_session("n2", b"othe", self.fsm.lifetime))

    def open(self):
        self.session = self.apply(b"", encode_open_session("n1", b"own.", self.fsm.lifetime))
        return self.session

    def operation(self, number, needed_from=0, key=""):
        return Operation(self.session, number, needed_from, key).encode()

    def do(self, data, *operation):
        return self.apply(data, self.operation(*operation))

    def restarted(self, machine=None):
        again = Replica(machine)
        again.fsm.restore(io.BytesIO(self.written()))
        again.index, again.now, again.session = self.index, self.now, self.session
        return again

    def written(self):
        sink = io.BytesIO()
        self.fsm.snapshot().persist(sink)
        return sink.getvalue()


@pytest.fixture
def replica():
    replica = Replica()
    replica.open()
    return replica


def test_a_command_that_is_in_the_log_twice_is_applied_once(replica):
    assert [replica.do(b"5", 1), replica.do(b"5", 1), replica.do(b"5", 2)] == [5, 5, 10]


def test_other_entries_are_applied_as_they_come(replica):
    assert [replica.apply(b"5"), replica.apply(b"5", b"of another wrapper")] == [5, 10]


def test_a_retry_of_a_failed_command_raises_the_same_error(replica):
    for _ in range(2):
        with pytest.raises(ValueError, match="invalid literal"):
            replica.do(b"word", 1)


def test_commands_of_different_sessions_are_different(replica):
    replica.do(b"5", 1)
    first = replica.session

    assert replica.open() != first
    assert replica.do(b"5", 1) == 10


def test_an_answer_that_is_not_needed_any_more_is_forgotten(replica):
    replica.do(b"5", 1)
    replica.do(b"5", 2, 2)

    again = replica.do(b"5", 1)

    assert isinstance(again, Refused)
    assert not again.is_session_unknown
    assert replica.machine.total == 10


def test_an_answer_that_cannot_be_kept_is_said_to_be_lost(replica):
    replica.machine.apply = lambda log: object()

    replica.do(b"5", 1)
    again = replica.do(b"5", 1)

    assert "was not kept" in again.reason
    assert again.is_applied


def test_an_unknown_session_is_refused(replica):
    """Nobody knows whether the command was applied before the session was forgotten."""
    replica.do(b"5", 1)
    other = replica.session
    replica.wait(24 * HOUR + SECOND)
    replica.open()
    replica.session = other

    assert replica.do(b"5", 1).is_session_unknown
    assert replica.machine.total == 5


def test_a_session_in_use_is_kept(replica):
    for number in range(1, 5):
        replica.wait(HOUR // 2)
        assert replica.do(b"1", number, number) == number


def test_a_server_that_opens_ever_new_sessions_fills_no_memory(replica):
    """It needs no vote for that. The sessions of others stay."""
    first = replica.session
    for _ in range(1000):
        replica.apply(b"", encode_open_session("n9", b"chan", 3600.0))

    assert len(list(replica.fsm._rows())) < 100
    assert replica.session == first
    assert replica.do(b"5", 1) == 5


@pytest.mark.parametrize("jump", [-HOUR, 9 * HOUR])
def test_a_clock_that_jumps_forgets_nothing(replica, jump):
    """Nor does it keep things for ever: the clock of one leader may have been years ahead."""
    replica.do(b"5", 1, 0, "order")
    replica.now += jump

    assert replica.do(b"5", 1, 0, "order") == 5
    replica.wait(24 * HOUR + SECOND)
    replica.open()
    assert replica.do(b"5", 1, 0, "order") == 10


def test_an_operation_id_counts_in_all_sessions(replica):
    replica.do(b"5", 1, 0, "order-17/a")
    replica.open()

    assert replica.do(b"5", 1, 0, "order-17/a") == 5
    assert replica.do(b"5", 2, 0, "order-18") == 10


def test_a_retry_with_different_extensions_is_deduplicated(replica):
    """A command that is sent again may carry another trace."""
    for added in (b"", b"trace/1", b"trace/2\0\n"):
        again = join_extensions(replica.operation(1, 0, "order-17"), added)

        assert replica.apply(b"5", again) == 5

    assert replica.machine.total == 5


def test_an_operation_id_is_forgotten_after_the_lifetime():
    replica = Replica(lifetime=60.0)
    replica.open()
    replica.do(b"5", 1, 0, "order")
    replica.wait(61 * SECOND)
    replica.open()

    assert replica.do(b"5", 1, 0, "order") == 10


def test_a_session_keeps_a_bounded_number_of_answers(replica, monkeypatch):
    monkeypatch.setattr("raft.sessions._MAX_RESULTS_PER_SESSION", 3)

    for number in range(1, 8):
        replica.do(b"1", number)

    assert isinstance(replica.do(b"1", 2), Refused)
    assert replica.do(b"1", 7) == 7


@pytest.mark.parametrize(
    "extensions",
    [
        b"once/",
        b"once/n1/open/\xff",
        b"once/n1",
        b"once/n1/x/y/z/",
        b"once/n1/s/1/\xff/",
        b"once/n1/s/1/1",
    ],
)
def test_extensions_that_look_alike_harm_nobody(replica, extensions):
    """A machine that takes batches must not raise."""
    assert isinstance(replica.apply(b"5", extensions), Refused)


@pytest.mark.parametrize(
    "rest",
    [
        f"{2**64}/1/",
        f"1/{2**64}/",
        "1/-5/",
        "+1/0/",
        "\u0663/0/",
        "1/0/" + "k" * 17_000,
    ],
)
def test_an_operation_id_that_a_snapshot_cannot_store_is_rejected(replica, rest):
    """Else no server could start from the next one."""
    extensions = f"once/{replica.session}/{rest}".encode()

    assert isinstance(replica.apply(b"5", extensions), Refused)
    assert replica.restarted().do(b"7", 1) == 7


@pytest.mark.parametrize(
    "row",
    [
        ["now", "soon", 0],
        ["now", 2**63, 0],
        ["session", "n1/1-ab", -1, 0],
        ["answer", 1, 1, "text"],
        ["key", "order", 0, b"", 1],
        ["other"],
        [],
        7,
    ],
)
def test_a_strange_table_of_sessions_is_refused_at_once(row):
    """Else all servers would take it over, and fail at the next command."""
    table = dump_value([row])
    data = b"\x00raft.sessions 1\n" + len(table).to_bytes(4, "big") + table + bytes(4) + b"5"

    with pytest.raises(SnapshotError, match="table of sessions"):
        Replica().fsm.restore(io.BytesIO(data))


def test_an_answer_of_another_shape_is_gone():
    assert _CachedResult(1, dump_value(["what?"])).load().is_applied


def test_another_command_with_a_known_operation_id_has_no_effect(replica):
    """Another server could use the id first, and its command would pass for this one."""
    assert replica.do(b"5", 1, 0, "order") == 5

    for again in (replica, replica.restarted()):
        assert again.do(b"6", 2, 0, "order").is_id_conflict
        assert again.do(b"5", 3, 0, "order") == 5
    replica.wait(HOUR // 2)
    assert replica.do(b"7", 4) == 12
    replica.wait(HOUR // 2 + 2 * MINUTE)
    assert replica.do(b"6", 2, 0, "order").is_id_conflict, "also once the id is forgotten"


def test_a_session_in_use_is_never_forgotten(replica):
    for number in range(1, 70):
        replica.now += MINUTE
        assert replica.do(b"1", number) == number


def test_a_server_has_no_part_in_the_session_of_another(replica):
    """The leader sees to it that each server names itself."""
    stolen = replica.operation(1).replace(b"once/n1/", b"once/n2/")

    assert isinstance(replica.apply(b"5", stolen), Refused)
    assert replica.do(b"7", 1) == 7


# ---- snapshots ----


def test_a_restore_brings_other_sessions(replica):
    """Another state has other answers."""
    replica.do(b"5", 1)
    replica.fsm.restore(io.BytesIO(Replica().written()))

    assert replica.do(b"5", 1).is_session_unknown


def test_sessions_outlive_a_snapshot(replica):
    replica.do(b"5", 1)
    replica.do(b"7", 2, 0, "order")
    with pytest.raises(ValueError, match="invalid"):
        replica.do(b"word", 3)

    again = replica.restarted()

    assert [again.do(b"5", 1), again.do(b"7", 9, 0, "order"), again.do(b"1", 4)] == [5, 12, 13]
    with pytest.raises(ValueError, match="invalid literal"):
        again.do(b"word", 3)


def test_replicas_have_equal_snapshots_whenever_they_were_restored(replica):
    replica.do(b"5", 1)
    again = replica.restarted()
    for each in (replica, again):
        each.do(b"5", 2, 0, "order")
        each.do(b"5", 2, 0, "order")
        each.do(b"5", 3, 2)

    assert replica.written() == again.written()


def test_a_snapshot_from_before_the_sessions_is_restored():
    replica = Replica()

    replica.fsm.restore(io.BytesIO(pickle.dumps(7)))

    assert replica.machine.total == 7


def test_a_snapshot_that_ends_early_changes_nothing(replica):
    replica.do(b"5", 1)
    data = replica.written()

    with pytest.raises(SnapshotError, match="ends within"):
        replica.fsm.restore(io.BytesIO(data[:30]))

    assert replica.do(b"5", 1) == 5


def test_a_view_is_released(replica):
    view = replica.machine.snapshot()
    replica.machine.snapshot = lambda: view

    replica.fsm.snapshot().release()

    assert view.released


# ---- abilities of the machine inside ----


def test_batches_have_the_same_result_however_they_are_cut():
    def play(cuts):
        replica = Replica(BatchingAdder())
        replica.open()
        logs = [
            replica.log(b"5", replica.operation(1)),
            replica.log(b"6", replica.operation(2, 0, "order")),
            replica.log(b"5", replica.operation(1)),
            replica.log(b"", kind=LogType.CONFIGURATION),
            replica.log(b"word", replica.operation(3)),
            replica.log(b"6", replica.operation(4, 2, "order")),
            replica.log(b"5", replica.operation(1)),
            replica.log(b"word", replica.operation(3)),
            replica.log(b"1"),
        ]
        answers = []
        for first, last in zip([0, *cuts], [*cuts, len(logs)], strict=True):
            answers += replica.fsm.apply_batch(logs[first:last])
        return [str(each) for each in answers], replica.written(), replica.machine.total

    whole = play([])

    assert whole[0][:4] == ["5", "11", "5", "None"]
    assert whole[2] == 12
    assert all(play([cut]) == whole for cut in range(1, 9))
    assert play(range(1, 9)) == whole


def test_a_batch_has_only_what_is_new():
    replica = Replica(BatchingAdder())
    replica.open()
    first, again = (replica.log(b"5", replica.operation(1)) for _ in range(2))

    replica.fsm.apply_batch([first, again])
    replica.fsm.apply_batch([again])

    assert replica.machine.batches == [[first.index]]


def test_configurations_reach_a_machine_that_stores_them():
    machine = Adder()
    machine.store_configuration = lambda *given: given

    assert ExactlyOnce(machine).store_configuration(3, "it") == (3, "it")
    assert not hasattr(ExactlyOnce(Adder()), "store_configuration")
    assert not hasattr(ExactlyOnce(Adder()), "apply_batch")


@pytest.mark.parametrize("restarts", [False, True])
def test_servers_with_different_lifetimes_forget_at_the_same_entry(restarts):
    """As during a restart of one after the other that changes it."""
    replicas = [Replica(lifetime=60.0), Replica(lifetime=7200.0)]
    for replica in replicas:
        replica.apply(b"", encode_open_session("n1", b"busy", 60.0))
        replica.apply(b"", encode_open_session("n2", b"idle", 7200.0))
    busy, idle = replicas[0].fsm._sessions
    if restarts:
        replicas = [replica.restarted() for replica in replicas]

    for replica in replicas:
        for number in range(1, 90):
            replica.now += MINUTE
            replica.apply(b"0", Operation(busy, number, number).encode())

    assert [r.apply(b"5", Operation(idle, 1, 0).encode()) for r in replicas] == [5, 5]


@pytest.mark.parametrize("lifetime", [0, -1, float("nan")])
def test_a_lifetime_is_positive(lifetime):
    with pytest.raises(InvalidConfigError, match="lifetime"):
        ExactlyOnce(Adder(), lifetime=lifetime)


@pytest.mark.parametrize(("lifetime", "is_kept"), [(1e12, True), (1e-4, False)])
def test_a_lifetime_beyond_the_encoding_does_not_depend_on_the_replica(lifetime, is_kept):
    for own_lifetime in (1.0, 3600.0):
        replica = Replica(lifetime=own_lifetime)
        replica.session = replica.apply(b"", encode_open_session("n1", b"own.", lifetime))
        replica.now += MINUTE

        assert (replica.do(b"5", 1) == 5) is is_kept


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_command_visits_only_the_oldest_operation_id(is_restored):
    replica, visits = Replica(lifetime=60), []
    replica.open()
    replica = replica.restarted() if is_restored else replica

    class Record(tuple):
        def __iter__(self):
            visits.append(self)
            return super().__iter__()

    for number in range(100):
        replica.do(b"1", replica.index, replica.index, f"order-{number}")
    table = replica.fsm._operation_ids
    table.update({key: Record(record) for key, record in table.items()})

    assert replica.do(b"1", replica.index, replica.index) == 101
    assert len(visits) == 1
    # To find its first item, a plain dict would scan the slots of all expired ones.
    assert type(table) is OrderedDict


def hash_random_history(seed):
    """Apply retries, conflicts, damage and jumps of the clock. Hash all results and snapshots."""
    chance, replica, digest = random.Random(seed), Replica(lifetime=150), hashlib.sha256()
    sessions = [replica.open()]
    for step in range(600):
        replica.now += chance.choices([0, SECOND, -MINUTE, HOUR], [9, 9, 1, 1])[0]
        if chance.random() < 0.05:
            sessions.append(replica.open())
        replica.session = chance.choice(sessions[-4:])
        number, needed_from = (step // 8 + chance.randrange(limit) for limit in (5, 2))
        extensions = replica.operation(number, needed_from, chance.choice(["", "", "a", "b"]))
        extensions = chance.choices([extensions, extensions[:-2], extensions + b"\xff"], [20, 1, 1])
        digest.update(repr(replica.apply(chance.choice([b"1", b"2"]), *extensions)).encode())
        if step % 10 == 0:
            snapshot = replica.written()
            digest.update(snapshot[: snapshot.rindex(pickle.dumps(replica.machine.total))])
            replica.fsm.restore(io.BytesIO(snapshot))
    return digest.hexdigest()[:16]


def test_results_and_snapshots_are_those_of_version_0_5_0():
    assert hash_random_history(0) == "ef2151a72fcaa895"


def test_evictions_and_mixed_lifetimes_are_decided_as_in_0_8_0():
    hashes = "".join(hash_decisions(seed, CLOCK_ENTRY) for seed in range(20))

    assert hashlib.sha256(hashes.encode()).hexdigest()[:16] == "b967f2a41ee40211"


def test_the_cost_of_opening_and_expiring_a_session_does_not_depend_on_their_number():
    def calls_per_session(count):
        replica, profile = Replica(lifetime=30), cProfile.Profile()
        with profile:
            for _ in range(count):
                replica.apply(encode_limits(1024, 0), encode_open_session("n1", b"own.", 30))
            replica.wait(MINUTE)
        assert len(replica.fsm._sessions) == 1
        return sum(each.callcount for each in profile.getstats()) / count

    assert calls_per_session(1000) < 1.1 * calls_per_session(50)


def test_by_default_an_operation_id_lasts_for_a_day():
    replica = Replica()
    replica.open()
    replica.do(b"1", 1, 0, "a")

    replica.wait(24 * HOUR)
    replica.open()
    assert replica.do(b"1", 1, 0, "a") == 1

    replica.wait(MINUTE)
    assert replica.do(b"1", 2, 0, "a") == 2


@pytest.mark.parametrize(
    ("options", "age", "kept"),
    [({}, HOUR, "abcd"), ({}, 2 * HOUR, "cd"), ({"lifetime": 86400}, 2 * HOUR, "abcd")],
)
@pytest.mark.parametrize("restarts", [False, True])
def test_only_the_default_lifetime_forgets_old_ids_in_a_full_table(
    monkeypatch, options, age, kept, restarts
):
    monkeypatch.setattr("raft.sessions._MAX_OPERATION_IDS", 2)
    replica = Replica(**options)
    replica.open()
    for number, key in enumerate("abcd", 1):
        replica.do(b"1", number, 0, key)
    replica = replica.restarted() if restarts else replica

    replica.wait(age)

    assert "".join(replica.fsm._operation_ids) == kept


def test_an_old_id_outlives_a_large_result_for_which_there_is_no_room(monkeypatch):
    monkeypatch.setattr("raft.sessions._MAX_OLD_RESULT_BYTES", 1500)
    replica = Replica()
    monkeypatch.setattr(replica.machine, "apply", lambda log: log.data)
    replica.open()
    for number, key in enumerate("ab", 1):
        replica.do(bytes(1000), number, 0, key)

    replica.wait(2 * HOUR)

    assert replica.do(bytes(1000), 3, 0, "a").is_applied
    assert replica.do(bytes(1000), 4, 0, "b") == bytes(1000)
