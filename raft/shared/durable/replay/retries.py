"""Decides how often and when a step is tried."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from raft.errors import InvalidConfigError
from raft.shared.durable.replay.records import read_mark
from raft.shared.durable.results import StepError
from raft.shared.fsm.run_store import RunRecord

_MAX_RETRY_DELAY = 3600.0  # maximum seconds between two tries of a step

FinalErrors = type[BaseException] | tuple[type[BaseException], ...] | Callable[[Exception], object]


def retry_delay(pause: float, failures: int) -> float:
    """Return the seconds to wait after `failures` failed tries: doubled each time, with jitter."""
    return min(pause * 2.0 ** min(failures - 1, 40) * random.uniform(0.8, 1.2), _MAX_RETRY_DELAY)


@dataclass(frozen=True, slots=True)
class StepOptions:
    """The arguments of `step.using`. Where `tries` or `pause` is None, the function's applies."""

    tries: int | None
    pause: float | None
    final: FinalErrors
    timeout: float | None

    def __post_init__(self) -> None:
        classes = self.final if isinstance(self.final, tuple) else (self.final,)
        is_predicate = callable(self.final) and not isinstance(self.final, type)
        if not is_predicate and not all(map(_is_exception_class, classes)):
            raise InvalidConfigError(
                "final must be an exception class, a tuple of them, or a function that takes the"
                f" error, not {self.final!r:.100}"
            )

    def is_final(self, error: Exception) -> bool:
        """Return True if another try cannot help. This may call a predicate of the user."""
        if isinstance(error, StepError):
            return True
        if isinstance(self.final, type | tuple):
            return isinstance(error, self.final)
        return bool(self.final(error))


def _is_exception_class(value: object) -> bool:
    return isinstance(value, type) and issubclass(value, BaseException)


class FailedTry(NamedTuple):
    """The state that a retry needs of the failed try, stored in the mark of the run's error."""

    position: int = -1  # the number of records that the run had
    number: int = 0  # which try it was
    step_failures: int = 0  # tries that `step.using` has counted, and that the function does not
    call: dict[str, Any] | None = None  # the mark of the step that failed, if one did
    crashes: int = 0  # earlier tries whose worker was lost

    def to_mark(self) -> dict[str, Any]:
        """Return the mark to add to the encoded error."""
        return {"try": list(self)}

    @classmethod
    def of_run(cls, run: RunRecord) -> Self:
        """Return the latest failed try at the run's current step, or else the defaults."""
        if not (run.error and run.result):
            return cls()
        fields = read_mark(run.result).get("try")
        if fields is None:  # stored by 0.1.0
            return cls(len(run.steps), run.tries - 1)
        last = cls(*fields[: len(cls._fields)])
        return last if last.position == len(run.steps) else cls()
