"""Plot the rates of the six default loads. Requires matplotlib."""

from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.charts import save_charts
from benchmarks.harness.figures import Figure, Round, Row
from benchmarks.web.settings import LOADS, OURS

_LABELS = {OURS: "this library", "etcd": "etcd", "postgres": "Postgres"}
# The multiplication sign is meant, although the linter takes it for a mistyped x.
_CALLERS = {"1": "one caller", "12x1": "12 processes", "3x8": "3 × 8 threads"}  # noqa: RUF001


def save_plot(rounds: Sequence[Round], path: Path) -> None:
    """Save a bar chart for each load, with the writes above the reads."""
    rows = []
    for load in LOADS:
        operation, callers = load.split(":")
        rows.append(Row(f"{operation}s a second, {_CALLERS[callers]}", Figure(load, "rate")))
    save_charts(rounds, rows, _LABELS, path, columns=len(_CALLERS), inches=(9, 2.8))
