"""Adds the current run of a durable function to the records of Python's `logging`.

handler.addFilter(RunFilter())
handler.setFormatter(logging.Formatter("%(run_id)s %(run_step)s %(message)s"))
"""

import logging

from raft.shared import CurrentRun, current_run

_NO_RUN = CurrentRun("", 0, try_number=0)


def run_fields(run: CurrentRun) -> dict[str, object]:
    """Return the attributes that `RunFilter` gives a record, by name."""
    return {
        "run_function": run.function,
        "run_number": run.number,
        "run_id": run.id,
        "run_step": run.step,
        "run_try": run.try_number,
        "run_is_replaying": run.is_replaying,
    }


class RunFilter(logging.Filter):
    """A filter for a log handler, which adds the fields of `current_run()` to each record.

    The attributes are `run_function`, `run_number`, `run_id`, `run_step`, `run_try` and
    `run_is_replaying`. Outside a run they are empty, 0 or False. A value from `extra=` is kept.
    The filter must run on the thread that logs, so with a queue, add it to the `QueueHandler`.

    Args:
        drop_replays: drop the records that a function logs again while it is replayed. A line can
            still repeat if no step was recorded after it.
    """

    def __init__(self, *, drop_replays: bool = False) -> None:
        super().__init__()
        self._drops_replays = drop_replays

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the attributes, and return False if the record is to be dropped."""
        for name, value in run_fields(current_run() or _NO_RUN).items():
            vars(record).setdefault(name, value)
        return not (self._drops_replays and vars(record)["run_is_replaying"])
