"""A `SQLiteFSM` as the crash tests drive it, and a model of what it must hold after each step."""

import io
from pathlib import Path
from typing import Any
from unittest import mock

from raft.persistent import OPERATION_PREFIX, Position
from raft.testing.determinism import persisted
from raft.types import Log
from raftsqlite import SQLiteFSM
from raftsqlite.fsm import wal

MIGRATIONS = ["create table rows (id integer primary key, data blob); create index i on rows (id)"]
FAILING = 7  # a command whose index is a multiple of this raises after its insert

# The index of the position, the indexes of the commands with a row, and of those with a result.
MachineState = tuple[int, tuple[int, ...], tuple[int, ...]]


def _data(index: int) -> bytes:
    return b"%d " % index * (1 + index % 5 * 300)


def _entry(index: int) -> Log:
    return Log(index, 1, data=_data(index), extensions=OPERATION_PREFIX)


def _insert(db: Any, command: bytes) -> int:
    if not command:
        return int(db.execute("delete from rows where id % 4").rowcount)
    db.execute("insert into rows values (?, ?)", [db.log.index, command])
    if db.log.index % FAILING == 0:
        raise ValueError("refused")
    return int(db.log.index)


class Machine:
    """The real machine. It restores the latest snapshot that it took in the same process."""

    def __init__(self, folder: Path) -> None:
        self._fsm = SQLiteFSM(folder / "node", _insert, migrations=MIGRATIONS)
        self._fsm.load_position()
        self.close = self._fsm.close
        self.discard_results = self._fsm.discard_results

    def migrate(self, index: int) -> None:
        self._fsm.migrate(Log(index, 1), len(MIGRATIONS))

    def apply(self, first: int, last: int) -> None:
        self._fsm.apply_batch([_entry(index) for index in range(first, last + 1)])

    def delete(self, index: int) -> None:
        """Delete most rows, and truncate the files as after a much larger delete."""
        with mock.patch.object(wal, "_SHRINK_BYTES", 1):
            self._fsm.apply(Log(index, 1))

    def store_position(self, index: int) -> None:
        self._fsm.store_position(Position(index, 1).encode())

    def begin_snapshot(self) -> None:
        self._view = self._fsm.snapshot()

    def end_snapshot(self) -> None:
        self._snapshot = persisted(self._view)
        self._view.release()

    def restore(self) -> None:
        self._fsm.restore(io.BytesIO(self._snapshot))

    def read(self) -> MachineState:
        """Return the state. Raise `AssertionError` if the file or a row is damaged."""
        position = Position.decode(self._fsm.load_position()).index
        if not position:
            return (0, (), ())
        with self._fsm.reading() as db:
            assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
            rows = db.execute("select id, data from rows order by id").fetchall()
        assert all(data == _data(index) for index, data in rows), "a row is not as written"
        ids = tuple(index for index, _ in rows)
        return (position, ids, tuple(filter(self._has_result, ids)))

    def _has_result(self, index: int) -> bool:
        try:
            return bool(self._fsm.load_result(_entry(index)) == index)
        except KeyError:
            return False


class ModelMachine:
    """The expected state of `Machine` after the same steps."""

    def __init__(self) -> None:
        self._position = 0
        self._rows: tuple[int, ...] = ()
        self._results: tuple[int, ...] = ()

    def store_position(self, index: int) -> None:
        self._position = index

    migrate = store_position

    def apply(self, first: int, last: int) -> None:
        new = tuple(index for index in range(first, last + 1) if index % FAILING)
        self._position, self._rows, self._results = last, self._rows + new, self._results + new

    def delete(self, index: int) -> None:
        self._position, self._rows = index, tuple(each for each in self._rows if not each % 4)
        self._results = tuple(each for each in self._results if each in self._rows)

    def discard_results(self, index: int) -> None:
        self._results = tuple(each for each in self._results if each > index)

    def begin_snapshot(self) -> None:
        self._snapshot = (self._position, self._rows, ())

    def end_snapshot(self) -> None:
        pass

    def restore(self) -> None:
        self._position, self._rows, self._results = self._snapshot

    def read(self) -> MachineState:
        return (self._position, self._rows, self._results)
