"""Decides whether a server that stands by keeps its machine's object current (`labels.py`).

A node cannot see whether the program reads that object. Without a `query`, it has to. With one, it
still may, unless the node runs in a process of its own.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from raft.engine.fsm.validation import is_queryable
from raft.interfaces import FSM
from raft.runtime import THREADS, Runtime
from raft.status.machine_status import WithStatus

# Beyond this, a machine with a `query` is not worth a snapshot for each call during a deployment.
MAX_OPTIONAL_BYTES = 4 << 20
_is_dedicated = ContextVar("is_dedicated", default=False)


@contextmanager
def dedicated_process() -> Iterator[None]:
    """Declare that only the nodes that are built in the block can reach their machines."""
    token = _is_dedicated.set(True)
    try:
        yield
    finally:
        _is_dedicated.reset(token)


def shares_process(runtime: Runtime) -> bool:
    """Return True if the node that is being built runs beside the application's other code."""
    return runtime is THREADS and not _is_dedicated.get()


def largest_followed_snapshot(application: FSM, runtime: Runtime) -> float:
    """Return the size in bytes up to which the object follows the leader's snapshots, or 0."""
    if not is_queryable(application):
        return math.inf
    is_plain_object = not isinstance(application, WithStatus)
    return MAX_OPTIONAL_BYTES if is_plain_object and shares_process(runtime) else 0
