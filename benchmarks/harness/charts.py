"""Draw the figures of the rounds as a grid of bar charts. Requires matplotlib."""

import importlib
import statistics
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.harness.figures import Round, Row, format_number


def save_charts(
    rounds: Sequence[Round],
    rows: Sequence[Row],
    labels: Mapping[str, str],
    path: Path,
    *,
    columns: int,
    inches: tuple[float, float],
) -> None:
    """Save a chart for each row, with a bar for each system in `labels`.

    A bar is the median, and its whisker is the range.
    """
    plt = importlib.import_module("matplotlib.pyplot")
    plt.rcParams.update({"font.size": 8, "svg.fonttype": "none", "svg.hashsalt": "benchmarks"})
    grid = len(rows) // columns, columns
    figure, charts = plt.subplots(*grid, figsize=inches, layout="constrained")
    for row, axes in zip(rows, charts.flat, strict=True):
        drawn: list[str] = []
        for name, label in labels.items():
            if not (values := row.values(rounds, name)):
                continue
            median = statistics.median(values)
            whisker = [[median - min(values)], [max(values) - median]]
            color = "tab:blue" if name.startswith("raft") else "silver"
            bars = axes.barh(len(drawn), median, xerr=whisker, color=color)
            axes.bar_label(bars, [format_number(median)], padding=3)
            drawn.append(label)
        axes.set_visible(bool(drawn))
        axes.set_yticks(range(len(drawn)), drawn)
        axes.invert_yaxis()
        axes.margins(x=0.25)
        axes.locator_params(axis="x", nbins=4)
        axes.set_title(row.title, loc="left")
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=110)
