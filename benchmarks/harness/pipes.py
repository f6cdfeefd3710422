"""Call the methods of an object in another process.

A request on a pipe is the name of a method and its arguments. The response is an error message or
None, and the result.
"""

import traceback
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any

from benchmarks.harness.processes import TIMEOUT, BenchmarkError


def serve(target: object, pipe: Connection) -> None:
    """Respond to requests until the other end closes the pipe."""
    with suppress(EOFError):
        while True:
            method, *arguments = pipe.recv()
            try:
                pipe.send((None, getattr(target, method)(*arguments)))
            except Exception as error:  # noqa: BLE001 - each client has its own errors
                traceback.print_exc()
                pipe.send((f"{type(error).__name__}: {error}", None))


def receive_result(pipe: Connection, seconds: float = 0.0) -> Any:
    """Return the result of a request that may take `seconds`, or raise `BenchmarkError`."""
    if not pipe.poll(2 * TIMEOUT + seconds):
        raise BenchmarkError("a caller does not respond")
    try:
        error, result = pipe.recv()
    except EOFError:
        raise BenchmarkError("a caller has exited") from None
    if error:
        raise BenchmarkError(error)
    return result
