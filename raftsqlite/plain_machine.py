"""The ready-made machine for plain SQL, which `raft serve raftsqlite:sql_machine` runs.

It is apart from `plain.py`, because `SQLiteFSM` imports that module to recognize `apply_sql`.
"""

from __future__ import annotations

import os

from raftsqlite.fsm.machine import SQLiteFSM
from raftsqlite.plain import apply_sql


def sql_machine(folder: str | os.PathLike[str]) -> SQLiteFSM:
    """Return a `SQLiteFSM` that runs the statements of `execute_sql` and `raft sql`."""
    return SQLiteFSM(folder, apply_sql)
