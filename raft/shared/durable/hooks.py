"""Installs the interpreter hooks of durable functions, once the process defines such a function."""

import atexit
import gc
import sys
import threading
from contextvars import Context, copy_context
from functools import cache, wraps

from raft.shared.durable.checks.stray_calls import note_collection
from raft.shared.durable.context import note_fork
from raft.util import system


@cache
def install_hooks() -> None:
    """Install the hooks on the first call. It does no harm if two threads both make that call."""
    system.register_at_fork(after_in_child=note_fork)
    gc.callbacks.append(note_collection)
    # gevent's `threading.local` raises during the interpreter's last collections.
    atexit.register(gc.callbacks.remove, note_collection)
    if sys.flags.thread_inherit_context:
        _start_threads_outside_runs()


def _start_threads_outside_runs() -> None:
    """Keep new threads from inheriting our context variables, as on free-threaded Python.

    A pool's thread would give the key of the step that started it to all later runs. Once it runs,
    an inherited context looks just like one that `asyncio.to_thread` has passed on purpose.
    """
    original = threading.Thread.start

    @wraps(original)
    def start(self: threading.Thread) -> None:
        inherited = Context()
        for variable, value in copy_context().items():
            if not variable.name.startswith("raft.shared "):
                inherited.run(variable.set, value)
        inherited.run(original, self)

    threading.Thread.start = start  # type: ignore[method-assign]
