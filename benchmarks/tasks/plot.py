"""Plot the rounds of the benchmark. Requires matplotlib."""

from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness.charts import save_charts
from benchmarks.harness.figures import Round, system_names
from benchmarks.tasks.summary import PLOTTED_ROWS

_LABELS = {
    "raft3": "this library, three nodes",
    "raft1": "this library, one node",
    "celery": "Celery",
    "dbos": "DBOS",
    "procrastinate": "Procrastinate",
    "temporal": "Temporal",
    "temporal-local": "Temporal, local activities",
}


def save_plot(rounds: Sequence[Round], path: Path) -> None:
    """Save one bar chart per workload."""
    names = sorted(system_names(rounds), key=lambda name: not name.startswith("raft"))
    labels = {}
    for name in names:
        system, _, checkout = name.partition(" ")
        labels[name] = f"{_LABELS[system]} {checkout}".strip()
    save_charts(rounds, PLOTTED_ROWS, labels, path, columns=2, inches=(9, 4.6))
