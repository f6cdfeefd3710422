"""Detects code that the garbage collector runs, such as the `finally` block of a generator.

A suspended run can leave a generator behind in a reference cycle. The collector closes it later, on
any thread, possibly in the middle of another run. Its steps must not become part of that run.
"""

from __future__ import annotations

import gc
import threading
from functools import partial

# The collector calls each callback with `(phase, info)`, and all of them get the same `info`. Both
# callbacks are built-in callables. A Python function would run pending signal handlers, and the
# collector would discard their exceptions, including `KeyboardInterrupt`.
_latest_call = Exception()  # only a container: its `__init__` stores the arguments in `args`
_this_thread = threading.local()  # the last `info` of each phase, as the attribute of that name
gc.callbacks.extend([_latest_call.__init__, partial(setattr, _this_thread)])  # type: ignore[misc]


def is_collecting_garbage() -> bool:
    """Return True if the cyclic garbage collector is running on the calling thread."""
    call = _latest_call.args
    return bool(call) and call[1] is getattr(_this_thread, "start", None)
