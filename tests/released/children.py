"""Call a function in a child process, which ends without any cleanup, as in a crash."""

import json
import multiprocessing
import os
import signal
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

# Starting Python and importing the library would take longer than most calls.
FORKS = multiprocessing.get_context("fork")
HANG_TIMEOUT = 900  # seconds; ends a process that hangs


def call(function: Callable[..., Any], *arguments: Any) -> Any:
    """Return the function's result as JSON data. The calling process must have no other threads."""
    receiver, sender = FORKS.Pipe(duplex=False)
    child = FORKS.Process(target=_run, args=(function, arguments, sender))
    with sender:
        child.start()
    try:
        with receiver:
            result, error = json.loads(receiver.recv_bytes())
    except EOFError:
        result, error = None, f"has crashed, or hangs for {HANG_TIMEOUT} s"
    finally:
        child.kill()
        child.join()
    if error:
        raise RuntimeError(f"{function.__name__}: {error}")
    return result


def _run(function: Callable[..., Any], arguments: tuple[Any, ...], sender: Connection) -> None:
    signal.alarm(HANG_TIMEOUT)
    try:
        outcome = json.dumps([function(*arguments), ""])
    except Exception as error:  # noqa: BLE001 - the root of the process
        outcome = json.dumps([None, f"{type(error).__name__}: {error}"])
    sender.send_bytes(outcome.encode())
    os._exit(0)  # a worker may be blocked in a step
