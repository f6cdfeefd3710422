"""The ready-made machine for plain SQL, which `raft serve raftsqlite:sql_machine` runs.

It is apart from `plain.py`, because `SQLiteFSM` imports that module to recognize `apply_sql`.
"""

import os

from raft.errors import InvalidConfigError
from raft.util.variables import read_variable
from raftsqlite.fsm.machine import SQLiteFSM
from raftsqlite.plain import apply_sql


def sql_machine(folder: str | os.PathLike[str]) -> SQLiteFSM:
    """Return a `SQLiteFSM` that runs the statements of `execute_sql` and `raft sql`.

    The variable `RAFT_SQL_MAX_STEPS` replaces its default `max_steps`.
    """
    text = read_variable(os.environ, "RAFT_SQL_MAX_STEPS")
    try:
        return SQLiteFSM(folder, apply_sql, max_steps=int(text) if text else None)
    except ValueError:
        raise InvalidConfigError(
            f"RAFT_SQL_MAX_STEPS is {text!r:.80}. Set it to a whole number of at least 100000, or"
            " to 0 for no limit"
        ) from None
