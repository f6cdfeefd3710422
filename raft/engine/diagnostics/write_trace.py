"""Measures write latency, stage by stage.

One test entry is appended and its progress is polled. Ordinary commands therefore need no
instrumentation.
"""

from collections.abc import Callable
from contextlib import suppress

from raft.engine.services import Services
from raft.errors import ResultTimeoutError
from raft.futures import IndexFuture
from raft.runtime import Deadline
from raft.types import NO_INDEX, ServerID, WriteTimes

_MIN_POLL_INTERVAL = 0.0005  # shortest interval between polls, in seconds
# Polling slows down as the write takes longer: the interval is the elapsed time divided by this.
_POLL_DIVISOR = 50


def time_write(
    core: Services, submit: Callable[[float | None], IndexFuture[None]], timeout: float | None
) -> WriteTimes:
    """Append an entry with `submit`, and return when it was logged, stored, committed and applied.

    Blocks until the entry is applied. Raises `ResultTimeoutError` after `timeout` seconds.
    """
    deadline, began = Deadline(core.runtime, timeout), core.runtime.monotonic()
    future = submit(timeout)
    logged = committed = 0.0
    stored: dict[ServerID, float] = {}
    while True:
        # Check "applied" first, then "committed", then "stored". In this order, a stage that is
        # seen as complete implies that the earlier stages are seen as complete too.
        is_applied, commit_index = future.done(), core.state.commit_index
        elapsed = core.runtime.monotonic() - began
        if index := future.index():
            logged = logged or elapsed
            if commit_index >= index:
                committed = committed or elapsed
            reached = {peer.id: peer.match_index or NO_INDEX for peer in core.peers()}
            reached[core.local_id] = core.raft_log.durable_index()
            for server_id in [each for each, upto in reached.items() if upto >= index]:
                stored.setdefault(server_id, elapsed)
        if is_applied:
            future.result()  # raises if the write failed
            return WriteTimes(logged, stored, committed, elapsed)
        if deadline.is_over():
            raise ResultTimeoutError(
                f"the test write did not complete within {timeout} s: run `raft doctor` to find"
                " the cause"
            )
        with suppress(ResultTimeoutError):
            future.exception(max(_MIN_POLL_INTERVAL, elapsed / _POLL_DIVISOR))
