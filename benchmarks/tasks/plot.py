"""Plot the rounds of the benchmark. Requires matplotlib."""

from __future__ import annotations

import importlib
import statistics
from collections.abc import Sequence
from pathlib import Path

from benchmarks.tasks.settings import Round
from benchmarks.tasks.summary import PLOTTED_ROWS, format_number, system_names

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
    """Save one bar chart per workload. A bar is the median, and its whisker is the range."""
    plt = importlib.import_module("matplotlib.pyplot")
    plt.rcParams.update({"font.size": 8, "svg.fonttype": "none", "svg.hashsalt": "tasks"})
    figure, charts = plt.subplots(2, 2, figsize=(9, 4.6), layout="constrained")
    for row, axes in zip(PLOTTED_ROWS, charts.flat, strict=True):
        labels: list[str] = []
        for name in sorted(system_names(rounds), key=lambda name: not name.startswith("raft")):
            if not (values := row.values(rounds, name)):
                continue
            median = statistics.median(values)
            whisker = [[median - min(values)], [max(values) - median]]
            color = "tab:blue" if name.startswith("raft") else "silver"
            bars = axes.barh(len(labels), median, xerr=whisker, color=color)
            axes.bar_label(bars, [format_number(median)], padding=3)
            system, _, checkout = name.partition(" ")
            labels.append(f"{_LABELS[system]} {checkout}".strip())
        axes.set_visible(bool(labels))
        axes.set_yticks(range(len(labels)), labels)
        axes.invert_yaxis()
        axes.margins(x=0.15)
        axes.set_title(row.title, loc="left")
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=110)
