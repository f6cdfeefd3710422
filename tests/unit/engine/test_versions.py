"""Test state machine versions: which are supported, which are required, and which is active."""

import io

import pytest

from raft import SnapshotError, TooOldError, VersionedFSM
from raft.consensus.storage.snapshot_writer import persist, write_snapshot
from raft.encoding.values import dump_value
from raft.engine.fsm.state_machine import Applier
from raft.engine.versions.tracker import (
    VERSION_HEADER_PREFIX,
    Versions,
    VersionTracker,
    make_version_entry,
    parse_version_entry,
    read_versions,
)
from raft.interfaces import WrappingFSM
from raft.runtime import THREADS
from raft.sessions import ExactlyOnce, encode_open_session
from raft.shared import SharedMachine
from raft.shared.fsm.commands import V1_PREFIX
from raft.snapshots import InmemSnapshotStore
from raft.testing.script import servers
from raft.types import Log, LogType, SnapshotMeta

COUNT = V1_PREFIX + dump_value(["count", "c", "", 1, None])
ABOVE = b"\0raft.shared 2\n" + dump_value(["above", 10**18])
OPENING = LogType.COMMAND, b"", encode_open_session("n1", b"abcd", 60.0)


class Plain:
    """Takes whatever it is given, as a snapshot, too."""

    def __init__(self):
        self.given = b""

    def apply(self, log):
        self.given += log.data

    def snapshot(self):
        return self.given

    def restore(self, reader):
        self.__init__()
        self.given = reader.read()


class Shop(Plain, VersionedFSM):
    version = 2

    def __init__(self):
        super().__init__()
        self.rules = None

    def use_version(self, version):
        self.rules = version

    def apply(self, log):
        super().apply(log)
        return self.rules


class OldShop(Shop):
    version = 1


def command(data, extensions=b""):
    return LogType.COMMAND, data, extensions


def rise(**versions):
    return make_version_entry(Versions(**versions))


def log_of(*entries):
    return [Log(index, 1, *entry, 10**9 * index) for index, entry in enumerate(entries, 1)]


def applied(fsm, *entries):
    """Apply entries as a node does; return the machine, and the answers."""
    machine, answers, logs = Applier(fsm, InmemSnapshotStore(), None), [], log_of(*entries)
    while len(answers) < len(logs):
        answers += machine.apply(machine.features.next_batch(logs[len(answers) :]))
    return machine, answers


def snapshot_of(fsm, *entries):
    view, store = applied(fsm, *entries)[0].capture().snapshot, InmemSnapshotStore()
    meta = SnapshotMeta("", len(entries), 1, servers("n1"), 1)
    return store, write_snapshot(store, meta, lambda sink: persist(view, sink))


def test_rules_change_at_the_entry_and_never_go_back():
    shop, buy = Shop(), command(b"b")

    _, answers = applied(shop, buy, rise(own=2), buy, rise(own=1), buy)

    assert answers == [0, None, 2, None, 2]
    assert shop.given == b"bbb"


@pytest.mark.parametrize(
    ("fsm", "entry", "lacking"),
    [
        (Plain(), OPENING, "raft.sessions.ExactlyOnce"),
        (Plain(), rise(own=1), "version 1 of the state machine"),
        (ExactlyOnce(OldShop()), rise(own=2), "version 2 of the state machine"),
        (ExactlyOnce(Plain()), rise(shared=1), "raft.shared"),
        (SharedMachine(), rise(shared=99), "version 99 of raft.shared"),
    ],
)
def test_a_program_applies_all_before_an_entry_that_needs_more(fsm, entry, lacking):
    logs = log_of((LogType.NOOP, b"", b""), entry, command(b"b"))

    assert VersionTracker(fsm).next_batch(logs) == logs[:1]
    with pytest.raises(TooOldError, match=f"entry 2 needs {lacking}($|[.] Wrap it)"):
        VersionTracker(fsm).next_batch(logs[1:])


def test_a_machine_without_sql_is_the_wrong_one_for_a_log_of_sql_and_not_too_old():
    with pytest.raises(TooOldError, match="wrong state machine: entry 1 needs a SQLiteFSM"):
        VersionTracker(SharedMachine()).next_batch(log_of(rise(rules=2)))


@pytest.mark.parametrize(
    "entry",
    [
        pytest.param(command(COUNT), id="a stray command of the parts, as 8be7f14 took it"),
        pytest.param(command(b"x", b"version 0 7"), id="extensions of the user's"),
        pytest.param(command(rise(own=7)[1], b"call/n1/1"), id="the data of a client"),
    ],
)
def test_nothing_else_makes_a_server_wait(entry):
    fsm = Plain()

    applied(fsm, entry)

    assert fsm.given == entry[1]


def test_a_later_command_of_the_parts_is_the_user_s_before_its_entry():
    """It is so on 8be7f14, which applies the same log."""
    own = Plain()

    _, answers = applied(SharedMachine(own), command(ABOVE), rise(shared=2), command(ABOVE))

    assert (own.given, answers[-1]) == (ABOVE, None)


def test_a_version_entry_is_a_barrier_but_a_stored_one_may_be_a_command():
    kind, *rest = rise(shared=2)
    tracker = VersionTracker(SharedMachine())
    stored = Log(1, 1, LogType.COMMAND, *rest)

    assert kind is LogType.BARRIER
    assert tracker.next_batch([stored, Log(2, 1)]) == [stored]
    assert parse_version_entry(stored) == Versions(shared=2)


def test_a_use_version_that_raises_halts_nobody():
    class Broken(Shop):
        def use_version(self, version):
            self.rules = 1 // (2 - version)

    _, answers = applied(Broken(), rise(own=2), command(b"b"))

    assert isinstance(answers[0].error, ZeroDivisionError)
    assert answers[1] == 0


@pytest.mark.parametrize("is_read", [True, False])
@pytest.mark.parametrize("wrap", [lambda fsm: fsm, ExactlyOnce, SharedMachine])
def test_a_snapshot_brings_its_version(wrap, is_read):
    store, meta = snapshot_of(wrap(OldShop()), rise(own=1), command(b"b"))
    shop = Shop()
    machine = Applier(wrap(shop), store, None)

    (machine.restore if is_read else machine.resume_at)(meta, THREADS)

    assert (shop.rules, shop.given) == (1, b"b" if is_read else b"")


@pytest.mark.parametrize(
    ("writer", "entries", "reader", "lacking"),
    [
        (Shop(), [rise(own=2)], OldShop(), "version 2 of the state machine"),
        (Shop(), [rise(own=2)], Plain(), "version 2 of the state machine"),
        (SharedMachine(Plain()), [command(COUNT)], ExactlyOnce(Plain()), "raft.shared"),
    ],
)
def test_a_snapshot_that_needs_more_does_not_count(writer, entries, reader, lacking):
    store, meta = snapshot_of(writer, *entries)
    machine = Applier(reader, store, None)

    with pytest.raises(TooOldError, match=f"the snapshot needs {lacking}($|[.] Wrap it)"):
        machine.restore(meta)

    assert machine.index == 0


def test_sessions_behind_the_line_of_versions_are_named_if_the_restore_fails():
    class Strict(Shop):
        def restore(self, reader):
            raise ValueError("not a state of this shop")

    store, meta = snapshot_of(ExactlyOnce(Shop()), rise(own=2), OPENING)

    with pytest.raises(TooOldError, match=r"the snapshot needs raft\.sessions\.ExactlyOnce\. Wrap"):
        Applier(Strict(), store, None).restore(meta)


def test_a_snapshot_has_only_what_the_state_uses():
    """So a host may go back while another one has not got the new program."""
    store, meta = snapshot_of(SharedMachine(Shop()), command(b"b"))

    assert store.open(meta.id)[1].read() == b"b"


@pytest.mark.parametrize("line", [b"", b"version 1\n", b"version 1 " + b"9" * 5000 + b"\n"])
def test_a_damaged_line_of_versions_is_an_error(line):
    with pytest.raises(SnapshotError, match="version header"):
        read_versions(io.BufferedReader(io.BytesIO(VERSION_HEADER_PREFIX + line)))


def test_a_version_counts_only_where_the_class_inherits_the_contract():
    class Own(Plain):
        version = "1.4.2"

        def use_version(self, version):
            raise AssertionError

    assert VersionTracker(Own()).supported == Versions()


@pytest.mark.parametrize("version", ["2", 1.5, True, -1, None])
def test_a_version_is_a_whole_number(version):
    with pytest.raises(TypeError, match="needs a whole number"):
        VersionTracker(type("Odd", (Shop,), {"version": version})())


def test_only_one_layer_has_a_version():
    class Outer(Shop, WrappingFSM):
        fsm = Shop()

    with pytest.raises(TypeError, match="Outer and Shop"):
        VersionTracker(Outer())
