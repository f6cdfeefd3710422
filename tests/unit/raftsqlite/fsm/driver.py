"""Drives a `SQLiteFSM` as a node does, with SQL texts and functions as commands."""

import io

from raft import Log, Raised
from raft.engine.fsm.faults import is_machine_fault
from raft.persistent import NodeLink, Position
from raftsqlite import SQLiteFSM

SCHEMA = "create table t (id integer primary key, v unique)"
APPENDED_AT = 1_000_000_000_250_000_000  # 2001-09-09 01:46:40.25


class Driver:
    def __init__(self, folder, migrations):
        self.folder, self.index, self.commands = folder, 0, {}
        self.create(migrations)

    def create(self, migrations, **options):
        self.fsm = SQLiteFSM(self.folder, self._apply, migrations=migrations, **options)
        self.fsm._node_link = NodeLink(lambda: "cluster", is_machine_fault)

    def _apply(self, db, _data):
        command = self.commands[db.log.index]
        return db.execute(command).fetchall() if isinstance(command, str) else command(db)

    def log(self, command=None, extensions=b"once/"):
        self.index += 1
        self.commands[self.index] = command
        return Log(self.index, 1, extensions=extensions, appended_at=APPENDED_AT)

    @property
    def control(self):
        return self.fsm._sql_control

    def migrate(self, *, has_new_rules=True):
        self.fsm.load_position()
        if has_new_rules:
            self.control.start_rules(Log(self.index + 1, 1))
        self.fsm.migrate(self.log(), self.fsm.version)

    def run(self, command):
        return self.fsm.apply(self.log(command))

    def batch(self, *commands):
        return self.fsm.apply_batch([self.log(command) for command in commands])

    def restart(self):
        self.fsm.close()
        self.fsm.load_position()

    def position(self):
        return Position.decode(self.fsm.load_position()).index

    def values(self):
        with self.fsm.reading() as db:
            return [v for (v,) in db.execute("select v from t order by id")]

    def snapshot(self):
        return persist(self.fsm.snapshot())

    def restore(self, snapshot):
        self.fsm.restore(io.BytesIO(snapshot))

    def digest(self):
        return self.fsm.digest().result(30)

    def files(self):
        return sorted(path.name for path in (self.folder / "state").iterdir())


def persist(view):
    sink = io.BytesIO()
    try:
        view.persist(sink)
    finally:
        view.release()
    return sink.getvalue()


def insert(value):
    def command(db):
        return db.execute("insert into t (v) values (?)", [value]).lastrowid

    command.__name__ = f"insert {value!r:.40}"  # migrations need different names
    return command


def comparable(result):
    return (type(result.error), str(result.error)) if isinstance(result, Raised) else result
