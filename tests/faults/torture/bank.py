"""The state machine of torture with `--sqlite`: a bank on `SQLiteFSM`, in a server's process.

The machine logs the beginning and end of each snapshot and restore, so that the test can count the
kills that hit one. If the nemesis has set a trap, the process kills itself during the next one.
"""

import hashlib
import json
import os
import random
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from raftsqlite import SQLiteFSM

ACCOUNTS = [f"k0-{number}" for number in range(8)]  # named like keys, which `damage` looks for
OPENING_BALANCE = 100
BALLAST_ROWS, BALLAST_BYTES = 500, 4000  # so that snapshots and restores take a while
PHASES = ("snapshot", "restore")
STARTED = "BANK started"
FAILURE = "BANK migration fails"


def create_tables(db: Any) -> None:
    """Create the schema. Time and randomness come both from SQL and from Python."""
    db.execute("create table accounts (name text primary key, balance integer not null)")
    db.execute(
        "create table transfers (id text, source text references accounts,"
        " target text references accounts, amount integer, receipt integer, at text,"
        " sql_at text default current_timestamp, sql_random integer default (random()))"
    )
    db.execute("create index transfers_by_id on transfers (id)")  # not unique: doubles must show
    db.execute("create table releases (salt integer, at text)")
    db.execute("create table ballast (id integer primary key, data blob)")
    for name in ACCOUNTS:
        db.execute("insert into accounts values (?, ?)", [name, OPENING_BALANCE])
    for _ in range(BALLAST_ROWS):
        db.execute("insert into ballast (data) values (randomblob(?))", [BALLAST_BYTES])


def release(db: Any) -> None:
    """A migration that fails one time in three, depending on the data and on the log entry.

    It passes on an empty bank. A new cluster has no rehearsal, so it would halt at every restart.
    """
    db.execute("insert into releases values (random(), current_timestamp)")
    if (count := db["transfers"].count) and (count + db.random.randrange(3)) % 3 == 0:
        raise ValueError(FAILURE)


def broken_release(db: Any) -> None:
    """The same migration before it was corrected."""
    db.execute("update accounts set balance = 0")
    raise ValueError(FAILURE)


def broken_mark(folder: Path) -> Path:
    """Return the file that names the version whose migration is broken in this server's program."""
    return folder.with_suffix(".broken")


def transfer(db: Any, command: bytes) -> list[int]:
    """Move money, and return a receipt. An overdraft raises after all changes have been made."""
    source, name, target, amount = json.loads(command)
    receipt = db.random.getrandbits(48)
    db.execute("update accounts set balance = balance + ? where name = ?", [amount, target])
    db["transfers"].insert(
        {"id": name, "source": source, "target": target, "amount": amount}
        | {"receipt": receipt, "at": str(db.now)}
    )
    row = 1 + receipt % BALLAST_ROWS
    db.execute("update ballast set data = randomblob(?) where id = ?", [BALLAST_BYTES, row])
    db.execute("update accounts set balance = balance - ? where name = ?", [amount, source])
    (left,) = db.execute("select balance from accounts where name = ?", [source]).fetchone()
    if left < 0:
        raise ValueError(f"overdraft of {-left}, receipt {receipt}")
    return [receipt, left]


def pay(caller: Any, command: list[Any], timeout: float) -> list[int] | str:
    """Send a transfer through a node or a client. Return its receipt, or its error as text."""
    try:
        return list(caller.call(json.dumps(command).encode(), timeout, operation_id=command[1]))
    except ValueError as error:
        if not str(error).startswith("overdraft"):
            raise
        return str(error)


def trap_of(folder: Path, phase: str) -> Path:
    """Return the file that holds the seconds into the next `phase` at which the process dies."""
    return folder.with_suffix(f".{phase}-trap")


class Bank(SQLiteFSM):
    """The machine of one server. Each `version` of the program adds a migration."""

    def __init__(self, folder: Path, version: int, may_go_on: threading.Event) -> None:
        def apply(db: Any, command: bytes) -> list[int]:
            may_go_on.wait()
            return transfer(db, command)

        _log(STARTED)
        migrations = [create_tables, *[release] * version]
        if (mark := broken_mark(folder)).exists() and (broken := int(mark.read_text())) <= version:
            migrations[broken] = broken_release
        super().__init__(folder, apply, migrations=migrations)
        self._watched = partial(_watched, folder)

    def snapshot(self) -> Any:
        """Return a snapshot during which the process may be killed."""
        return _WatchedSnapshot(super().snapshot(), self._watched)

    def restore(self, reader: Any) -> None:
        """Restore a snapshot, unless the process is killed."""
        with self._watched("restore"):
            super().restore(reader)

    def audit(self, name: str) -> dict[str, Any] | None:
        """Return the sum of the balances and how often a transfer is there, from one view."""
        with self.reading() as db:
            if not db["accounts"].exists():
                return None
            balances = [
                db.execute("select balance from accounts where name = ?", [each]).fetchone()[0]
                for each in random.sample(ACCOUNTS, len(ACCOUNTS))
            ]  # a statement for each account, so that commits can fall between them
            return {"total": sum(balances), "found": db["transfers"].count_where("id = ?", [name])}

    def dump(self) -> dict[str, Any]:
        """Return all rows, with a hash in place of the ballast."""
        with self.reading() as db:
            tables: dict[str, Any] = {
                name: db.execute(f"select * from {name} order by rowid").fetchall()
                for name in ("accounts", "transfers", "releases", "ballast")
            }
        ballast = hashlib.sha256(b"".join(data for _, data in tables["ballast"]))
        return tables | {"ballast": ballast.hexdigest()}


class _WatchedSnapshot:
    def __init__(self, snapshot: Any, watched: Callable[[str], Any]) -> None:
        self._snapshot = snapshot
        self._watched = watched

    def __getattr__(self, name: str) -> Any:
        return getattr(self._snapshot, name)

    def persist(self, sink: Any) -> None:
        with self._watched("snapshot"):
            self._snapshot.persist(sink)


@contextmanager
def _watched(folder: Path, phase: str) -> Iterator[None]:
    """Log a phase. With a trap, die after its delay, or at the latest when the phase ends."""
    trap = trap_of(folder, phase)
    delay = float(trap.read_text()) if trap.exists() else None
    _log(f"BANK {phase} begins")
    if delay is not None:
        trap.unlink(missing_ok=True)
        threading.Timer(delay, _die).start()
    try:
        yield
    finally:
        if delay is not None:
            _die()
        _log(f"BANK {phase} ends")


def _die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def _log(text: str) -> None:
    os.write(2, f"{text}\n".encode())  # not through `logging`, whose queue a kill would lose


def interrupted(log: str, phase: str) -> int:
    """Return how many of the processes in a server's log ended during `phase`."""
    ended = log.split(STARTED)[:-1]
    return sum(
        each.count(f"BANK {phase} begins") > each.count(f"BANK {phase} ends") for each in ended
    )
