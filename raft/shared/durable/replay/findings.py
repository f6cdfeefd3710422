"""Warnings and errors about a durable function's code, and the step at which a run failed."""

import re
from typing import Literal, NamedTuple, Protocol

# The end of a run's stored error, so its wording is fixed. Workers read the step's position and
# name back to choose the branch of `changed`.
_FAILING_STEP = "\nThe failing step is '{}'."
_FAILING_STEP_PATTERN = re.compile(r"\nThe failing step is '([^\n]*)'\.\Z")

FindingKind = Literal[
    "mismatch",
    "verdict",
    "arguments",
    "answer",
    "record",
    "dropped",
    "lock",
    "cleanup",
    "conversion",
    "overlap",
    "swapped",
    "class",
    "renamed",
    "write",
]


class Finding(NamedTuple):
    """A sign that replaying a function may not give what a single execution gives.

    With a `mismatch`, the run waits for other code, and with a `verdict` it fails. The other kinds
    are warnings:

    - `arguments`: a replayed call differs from its record, in a way that may be harmless.
    - `answer`: a loop reads the same answer again.
    - `record`: a step's change of an argument cannot be replayed.
    - `dropped`: such a change was too large to record.
    - `lock`: a wait releases a lock.
    - `cleanup`: cleanup code may act at each wait.
    - `conversion`: a mapping reads differently after it is stored.
    - `overlap`: two steps execute at the same time.
    - `swapped`: the items of a loop over a set may have got each other's results.
    - `class`: a replayed error may match another `except` clause than the real one.
    - `renamed`: new code may have replaced a step or wait that the run had reached.
    - `write`: a replay would repeat a write to the cluster that is not in a step.
    """

    kind: FindingKind
    message: str
    location: str  # `file:line` in the user's code, or "" if it is unknown


def dropped_change_advice(step: str) -> str:
    """Return the warning of a change that `step`, such as `3 read`, could not record."""
    return (
        f"step '{step}' has made a change to an argument that is too large to record, so a replay"
        " lacks it. Store the data in a file or database, and return a reference"
    )


class _HasError(Protocol):
    @property
    def error(self) -> str: ...


def with_failing_step(error: str, step: str) -> str:
    """Add a step's position and name, such as `3 charge`, to the text of a run's error."""
    return error.rstrip() + _FAILING_STEP.format(step) if step else error


def without_failing_step(error: str) -> str:
    """Return the text of a run's error without the line that `with_failing_step` has added."""
    return _FAILING_STEP_PATTERN.sub("\n", error)


def failing_step(run: _HasError) -> str:
    """Return the step that caused a run's last error, such as `3 charge`, or "" if none did."""
    match = _FAILING_STEP_PATTERN.search(run.error)
    return match[1] if match else ""
