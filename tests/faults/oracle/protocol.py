"""The records that the oracle exchanges with its host processes."""

from typing import Any, NamedTuple

from tests.faults.oracle.world import Effect


class Turn(NamedTuple):
    """Asks a host to execute one attempt."""

    is_first: bool  # this host has not seen the run yet
    path: str  # of the program
    entries: list[Any]  # what other hosts have appended to the log
    effects: list[Effect]  # all effects so far
    slow_waits: int  # how often the run has waited for a message named "slow"
    max_records: float  # the worker stops once it has recorded this many steps
    is_new_process: bool  # the modules that only steps import are not loaded yet


class TurnResult(NamedTuple):
    """The results of one turn of a host process."""

    entries: list[Any]
    effects: list[Effect]
    slow_waits: int
    end: tuple[str, Any] | None  # "done", "failed", "stopped" or "diverged", with details
    is_retrying: bool
