"""Test the wrapper that calls the user's state machine and classifies its exceptions."""

import asyncio
import errno
import os
import sqlite3
from unittest.mock import Mock

import pytest

from raft.encoding.results import Raised
from raft.engine.fsm.faults import is_machine_fault
from raft.engine.fsm.state_machine import Applier
from raft.errors import (
    FSMError,
    FSMFailedError,
    FSMHaltError,
    LeadershipLostError,
    NothingNewToSnapshotError,
    RaftInternalError,
    SnapshotError,
)
from raft.sessions import ExactlyOnce, encode_open_session
from raft.snapshots import InmemSnapshotStore
from raft.testing.fsm import BatchingRecordingFSM, ConfigurationRecordingFSM, RecordingFSM
from raft.testing.script import configuration_entry, entries, servers
from raft.types import EntryID, Log, LogType, SnapshotMeta

# ---- what halts, and what is only an answer ----


def sqlite_error(code, kind=sqlite3.OperationalError):
    error = kind("from the driver")
    error.sqlite_errorcode = code
    return error


class DatabaseError(Exception):
    """What other drivers derive theirs from (PEP 249)."""


class OperationalError(DatabaseError):
    pass


class InternalError(DatabaseError):
    pass


class InterfaceError(Exception):
    pass


class IntegrityError(DatabaseError):
    pass


class DeadlockDetected(OperationalError):  # noqa: N818 - as a driver names it
    pass


class DBAPIError(Exception):
    """An ORM's wrapper, which keeps the driver's error in `orig`."""

    def __init__(self, orig):
        super().__init__(str(orig))
        self.orig = orig


def caused_by(error, cause):
    error.__cause__ = cause
    return error


MACHINE_ERRNOS = [
    errno.EIO,
    errno.ENOSPC,
    errno.EDQUOT,
    errno.EROFS,
    errno.EMFILE,
    errno.ENFILE,
    errno.ENOMEM,
    errno.ENODEV,
    errno.ENXIO,
    errno.ESTALE,
    errno.EACCES,
    errno.EPERM,
]
MACHINE_FAULTS = [
    *(OSError(number, os.strerror(number)) for number in MACHINE_ERRNOS),
    MemoryError(),
    FSMHaltError("stop here"),
    KeyboardInterrupt(),
    SystemExit(1),
    sqlite_error(sqlite3.SQLITE_BUSY),
    sqlite_error(sqlite3.SQLITE_LOCKED),
    sqlite_error(sqlite3.SQLITE_NOMEM),
    sqlite_error(sqlite3.SQLITE_READONLY),
    sqlite_error(sqlite3.SQLITE_IOERR),
    sqlite_error(sqlite3.SQLITE_IOERR_FSYNC),
    sqlite_error(sqlite3.SQLITE_BUSY_SNAPSHOT),
    sqlite_error(sqlite3.SQLITE_CORRUPT, sqlite3.DatabaseError),
    sqlite_error(sqlite3.SQLITE_FULL),
    sqlite_error(sqlite3.SQLITE_CANTOPEN),
    sqlite_error(sqlite3.SQLITE_PROTOCOL),
    OperationalError("server closed the connection"),
    InternalError("cursor is not valid"),
    InterfaceError("no connection"),
    DeadlockDetected("a subclass counts by its base"),
    DBAPIError(sqlite_error(sqlite3.SQLITE_BUSY)),
    caused_by(OperationalError("from an ORM"), sqlite_error(sqlite3.SQLITE_IOERR)),
    caused_by(DatabaseError("from an ORM"), sqlite_error(sqlite3.SQLITE_CORRUPT)),
]
ANSWERS = [
    ValueError("no such account"),
    KeyError("k"),
    ZeroDivisionError(),
    RecursionError("a command of five thousand brackets"),
    OSError("no errno, so nothing about this machine"),
    OSError(errno.ENOENT, "a file that the command names"),
    IsADirectoryError(errno.EISDIR, "what the command names is a directory"),
    OSError(errno.ENAMETOOLONG, "what the command names is too long"),
    TimeoutError("a service that the command asked for"),
    ConnectionRefusedError(errno.ECONNREFUSED, "the same"),
    sqlite_error(sqlite3.SQLITE_ERROR),
    sqlite_error(sqlite3.SQLITE_CONSTRAINT, sqlite3.IntegrityError),
    sqlite_error(sqlite3.SQLITE_CONSTRAINT_UNIQUE, sqlite3.IntegrityError),
    sqlite_error(sqlite3.SQLITE_TOOBIG, sqlite3.DataError),
    IntegrityError("duplicate key"),
    DBAPIError(IntegrityError("duplicate key")),
    DBAPIError(sqlite_error(sqlite3.SQLITE_ERROR)),
    caused_by(OperationalError("no such table"), sqlite_error(sqlite3.SQLITE_ERROR)),
    caused_by(ValueError("the cause does not count here"), OSError("disk")),
    LeadershipLostError("a RaftError is wrapped, not believed"),
]


@pytest.mark.parametrize("error", MACHINE_FAULTS, ids=repr)
def test_host_errors_are_machine_faults(error):
    assert is_machine_fault(error)


@pytest.mark.parametrize("error", ANSWERS, ids=repr)
def test_command_errors_are_not_machine_faults(error):
    assert not is_machine_fault(error)


def test_a_real_sqlite_error_of_a_wrong_statement_is_an_answer():
    connection = sqlite3.connect(":memory:")
    with pytest.raises(sqlite3.OperationalError) as caught:
        connection.execute("select * from nowhere")
    connection.close()

    assert not is_machine_fault(caught.value)


def test_a_real_sqlite_error_of_a_locked_database_halts(tmp_path):
    first = sqlite3.connect(tmp_path / "db", isolation_level=None)
    second = sqlite3.connect(tmp_path / "db", isolation_level=None, timeout=0)
    first.execute("begin exclusive")
    with pytest.raises(sqlite3.OperationalError) as caught:
        second.execute("create table t (x)")
    first.close()
    second.close()

    assert is_machine_fault(caught.value)


def test_a_list_of_ones_own_replaces_the_built_in_one():
    own = (ValueError,)

    assert is_machine_fault(ValueError(), own)
    assert not is_machine_fault(OSError(errno.EIO, "disk"), own)
    assert not is_machine_fault(GeneratorExit(), own)


@pytest.mark.parametrize("error", [SystemExit(1), MemoryError(), OSError(errno.EIO, "disk")])
def test_an_empty_list_makes_an_answer_of_everything(error):
    assert not is_machine_fault(error, ())


# ---- applying ----


def machine_of(fsm, snapshots=None, halt_on=None):
    return Applier(fsm, snapshots or InmemSnapshotStore(), halt_on)


def raising(error):
    def on_apply(log):
        if log.data == b"2/1":
            raise error

    return RecordingFSM(on_apply)


def test_commands_are_applied_in_order_and_answered():
    fsm = RecordingFSM()
    machine = machine_of(fsm)

    answers = machine.apply(entries(1, terms=(1, 1, 2)))

    assert answers == [1, 2, 3]
    assert fsm.commands() == [b"1/1", b"2/1", b"3/2"]
    assert machine.position == EntryID(2, 3)


@pytest.mark.parametrize("kind", [LogType.NOOP, LogType.BARRIER, LogType.CONFIGURATION])
def test_only_commands_reach_apply(kind):
    fsm = RecordingFSM()
    machine = machine_of(fsm)
    log = configuration_entry(1, 1, servers("a"))
    if kind is not LogType.CONFIGURATION:
        (log,) = entries(1, terms=(1,), kind=kind)

    assert machine.apply([log]) == [None]

    assert (fsm.commands(), machine.position) == ([], EntryID(1, 1))


def test_an_exception_is_the_commands_answer_and_the_next_one_is_applied():
    error = ValueError("no such account")
    machine = machine_of(raising(error))

    answers = machine.apply(entries(1, terms=(1, 1, 1)))

    assert answers == [1, Raised(error), 2]
    assert machine.failed_commands == 1


def test_an_error_of_ours_is_wrapped_so_that_its_type_does_not_lie():
    error = LeadershipLostError("from another cluster that the FSM asked")
    machine = machine_of(raising(error))

    answer = machine.apply(entries(1, terms=(1, 1)))[1]

    assert type(answer.error) is FSMError
    assert answer.error.__cause__ is error
    assert "LeadershipLostError" in str(answer.error)


def test_a_fault_of_the_machine_escapes_and_nothing_later_is_applied():
    """The error names the exception, the entry and the way out."""
    fault = OSError(errno.EIO, "disk")
    fsm = raising(fault)

    with pytest.raises(FSMFailedError) as caught:
        machine_of(fsm).apply(entries(1, terms=(1, 1, 1)))

    assert fsm.commands() == [b"1/1"]
    assert (caught.value.index, caught.value.__cause__) == (2, fault)
    for part in ("OSError(5, 'disk')", "entry 2 of term 1", "fsm_halt_on=()"):
        assert part in str(caught.value)


@pytest.mark.parametrize(
    ("error", "halt_on"),
    [(SystemExit(3), ()), (asyncio.CancelledError(), None), (GeneratorExit(), None)],
)
def test_a_base_exception_reaches_the_caller_wrapped(error, halt_on):
    fsm = raising(error)
    fsm.query = fsm.snapshot = Mock(side_effect=error)
    machine = machine_of(fsm, halt_on=halt_on)

    answers = [machine.apply(entries(1, terms=(1, 1)))[1], machine.query(b"")]

    assert [type(answer.error) for answer in answers] == [FSMError, FSMError]
    assert [answer.error.__cause__ for answer in answers] == [error, error]
    with pytest.raises(SnapshotError, match=type(error).__name__):
        machine.capture()


class UnprintableError(ValueError):
    def __repr__(self):
        raise ValueError("not even this")


def test_an_exception_that_cannot_be_shown_is_named():
    machine = machine_of(raising(UnprintableError()), halt_on=(UnprintableError,))

    with pytest.raises(FSMFailedError, match="raised UnprintableError for entry 2"):
        machine.apply(entries(1, terms=(1, 1)))


@pytest.mark.parametrize("first", [1, 2, 4])
def test_skipping_or_repeating_an_entry_is_an_internal_error(first):
    machine = machine_of(RecordingFSM())
    machine.apply(entries(1, terms=(1, 1)))

    with pytest.raises(RaftInternalError):
        machine.apply(entries(first, terms=(1,)))


# ---- batches, configurations ----


def mixed():
    """Command, configuration, no-op, command."""
    return [
        *entries(1, terms=(1,)),
        configuration_entry(2, 1, servers("a")),
        *entries(3, terms=(1,), kind=LogType.NOOP),
        *entries(4, terms=(1,)),
    ]


def test_a_batching_fsm_gets_commands_and_configurations_together():
    fsm = BatchingRecordingFSM()
    machine = machine_of(fsm)

    answers = machine.apply(mixed())

    assert fsm.batches == [(1, 2, 4)]
    assert answers == [1, None, None, 2]
    assert (machine.configuration, machine.configuration_index) == (servers("a"), 2)


def test_a_batching_fsm_is_not_called_for_nothing():
    fsm = BatchingRecordingFSM()

    assert machine_of(fsm).apply(entries(1, terms=(1, 1), kind=LogType.NOOP)) == [None, None]

    assert fsm.batches == []


class Shortchanging(BatchingRecordingFSM):
    def apply_batch(self, logs):
        return super().apply_batch(logs)[:-1]


class FailingBatches(BatchingRecordingFSM):
    def apply_batch(self, logs):
        raise ValueError("no answer to any command")


def test_a_configuration_store_is_told_of_committed_configurations():
    fsm = ConfigurationRecordingFSM()

    machine_of(fsm).apply(mixed())

    assert fsm.configurations == [(2, servers("a"))]


class FailingConfigurations(RecordingFSM):
    def store_configuration(self, index, configuration):
        raise ValueError("no answer to any command")


@pytest.mark.parametrize(
    ("make_fsm", "said"),
    [
        (Shortchanging, "returned 2 answers for the entries 1 to 4"),
        (FailingBatches, "apply_batch raised ValueError"),
        (FailingConfigurations, "store_configuration raised ValueError"),
    ],
)
def test_an_fsm_failure_not_tied_to_one_command_halts(make_fsm, said):
    with pytest.raises(FSMFailedError, match=said):
        machine_of(make_fsm()).apply(mixed())


class Hungry(RecordingFSM):
    def apply(self, log):
        if len(log.data) > 1:
            raise MemoryError


class HungryBatches(Hungry):
    def apply_batch(self, logs):
        return list(map(self.apply, logs))


@pytest.mark.parametrize("make_fsm", [Hungry, HungryBatches])
def test_a_halt_for_lack_of_memory_names_the_size_of_the_command(make_fsm):
    logs = [Log(1, 1, LogType.COMMAND, b"x"), Log(2, 1, LogType.COMMAND, bytes(7800))]

    with pytest.raises(FSMFailedError, match="the command in entry 2 has 7,800 bytes"):
        machine_of(make_fsm()).apply(logs)


# ---- capturing and restoring ----


def test_nothing_can_be_captured_before_something_was_applied():
    with pytest.raises(NothingNewToSnapshotError):
        machine_of(RecordingFSM()).capture()


@pytest.mark.parametrize(
    ("logs", "last", "configuration", "index"),
    [
        (mixed(), EntryID(1, 4), servers("a"), 2),
        ([configuration_entry(1, 1, servers("a", "b"))], EntryID(1, 1), servers("a", "b"), 1),
    ],
    ids=["among commands", "a membership change alone"],
)
def test_a_capture_knows_its_place_and_the_configuration_there(logs, last, configuration, index):
    """Covers state machine position: no command has to follow a membership change."""
    machine = machine_of(RecordingFSM())
    machine.apply(logs)

    capture = machine.capture()

    assert (capture.last, capture.configuration_index) == (last, index)
    assert capture.configuration == configuration


def snapshot_of(store, index, term, logs, source=None):
    source = source or RecordingFSM()
    for log in logs:
        source.apply(log)
    sink = store.create(1, index, term, servers("a"), 1)
    source.snapshot().persist(sink)
    sink.close()
    return store.list()[0]


def test_a_restore_replaces_state_and_position_and_tells_a_configuration_store():
    store, fsm = InmemSnapshotStore(), ConfigurationRecordingFSM()
    machine = machine_of(fsm, store)
    machine.apply(entries(1, terms=(1, 1)))
    meta = snapshot_of(store, 9, 3, entries(8, terms=(3,)))

    machine.restore(meta)

    assert fsm.commands() == [b"8/3"]
    assert (machine.position, machine.configuration) == (EntryID(3, 9), servers("a"))
    assert fsm.configurations == [(1, servers("a"))]


def test_a_restore_that_reads_only_a_part_is_worth_a_warning(caplog):
    class Forgetful(RecordingFSM):
        def restore(self, reader):
            reader.read(3)

    store = InmemSnapshotStore()
    meta = snapshot_of(store, 9, 3, entries(8, terms=(3,)))

    machine_of(RecordingFSM(), store).restore(meta)
    assert not caplog.messages
    machine_of(Forgetful(), store).restore(meta)
    assert "left a part of its snapshot unread" in caplog.text


def test_a_restore_that_fails_leaves_the_position_to_be_forgotten():
    store = InmemSnapshotStore()

    def fail(_):
        raise ValueError("bad snapshot")

    machine = machine_of(RecordingFSM(on_restore=fail), store)
    meta = snapshot_of(store, 9, 3, entries(8, terms=(3,)))

    with pytest.raises(ValueError, match="bad snapshot"):
        machine.restore(meta)
    machine.reset_position()

    assert machine.position == EntryID(0, 0)


def test_an_fsm_that_keeps_its_state_only_takes_the_position():
    machine = machine_of(RecordingFSM())

    machine.set_position(SnapshotMeta("id", 9, 3, servers("a"), 1))

    assert (machine.position, machine.configuration_index) == (EntryID(3, 9), 1)


def test_the_sessions_of_one_that_keeps_its_state_come_from_the_snapshot(runtime):
    """Without them this server would refuse what the others apply."""
    store, fsm = InmemSnapshotStore(), ExactlyOnce(RecordingFSM())
    opening = Log(9, 3, data=b"", extensions=encode_open_session("n1", b"some", fsm.lifetime))
    meta = snapshot_of(store, 9, 3, [opening], ExactlyOnce(RecordingFSM()))

    machine_of(fsm, store).resume_at(meta, runtime)

    assert (len(fsm._sessions), fsm.fsm.restores) == (1, 0)


def test_a_configuration_that_cannot_be_stored_fails_the_restore():
    store = InmemSnapshotStore()
    machine = machine_of(FailingConfigurations(), store)
    meta = snapshot_of(store, 9, 3, entries(8, terms=(3,)))

    with pytest.raises(ValueError, match="no answer"):
        machine.restore(meta)

    assert machine.position == EntryID(0, 0)
