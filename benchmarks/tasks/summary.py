"""Format the figures of the rounds as text. Ratios always compare figures of the same round."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from benchmarks.tasks.settings import Figures, Round

_NOISY_CORES = 0.2


class Figure(NamedTuple):
    """The place of one figure in a round. An empty `system` is the one that is summarized."""

    workload: str
    key: str
    system: str = ""

    def of(self, results: Round, system: str) -> float | None:
        return results.get(self.system or system, {}).get(self.workload, {}).get(self.key)


class Row(NamedTuple):
    """A figure, and the figure that it is divided by."""

    title: str
    figure: Figure
    baseline: Figure | None = None

    def values(self, rounds: Sequence[Round], system: str) -> list[float]:
        """Return one value for each round that has the necessary figures."""
        values = []
        for results in rounds:
            value = self.figure.of(results, system)
            baseline = self.baseline.of(results, system) if self.baseline else 1.0
            if value is not None and baseline:
                values.append(value / baseline)
        return values


_CELERY_RATE = Figure("tasks", "rate", "celery")
_TASKS = Row("tasks a second with 16 callers", Figure("tasks", "rate"))
_START_MANY = Row("tasks a second with start_many", Figure("start_many", "rate"))
_STEPS = Row("functions of five steps a second", Figure("steps", "rate"))
_LATENCY = Row("median latency of one task, ms", Figure("latency", "median_ms"))
_P90 = Row("90th percentile of that latency, ms", Figure("latency", "p90_ms"))

PLOTTED_ROWS = (_TASKS, _START_MANY, _STEPS, _LATENCY)
_ABSOLUTE_ROWS = (
    *PLOTTED_ROWS,
    _P90,
    Row("CPU time of a task with 16 callers, ms", Figure("tasks", "cpu_ms")),
    Row("CPU time of a task with start_many, ms", Figure("start_many", "cpu_ms")),
    Row("CPU time of a function of five steps, ms", Figure("steps", "cpu_ms")),
    Row("sequential writes a second through a follower", Figure("wakeups", "rate")),
)
HEADLINE_ROWS = (
    Row("tasks a second with 16 callers, against Celery", _TASKS.figure, _CELERY_RATE),
    Row("tasks a second with start_many, against Celery", _START_MANY.figure, _CELERY_RATE),
    Row(
        "functions of five steps a second, against DBOS",
        _STEPS.figure,
        Figure("steps", "rate", "dbos"),
    ),
    Row(
        "median latency of one task on an idle cluster, against Procrastinate",
        _LATENCY.figure,
        Figure("latency", "median_ms", "procrastinate"),
    ),
    Row("90th percentile of that latency, against its median", _P90.figure, _LATENCY.figure),
    Row(
        "thread wake-ups for one round of replication, with the client at a follower",
        Figure("wakeups", "wakeups"),
    ),
)


def system_names(rounds: Sequence[Round]) -> list[str]:
    """Return the names of all systems that have figures."""
    return list(dict.fromkeys(name for results in rounds for name in results))


def format_number(value: float) -> str:
    """Return the value with about three significant digits."""
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def describe(figures: Figures) -> str:
    """Return the progress line for one measurement."""
    if "median_ms" in figures:
        return f"median {figures['median_ms']:.1f} ms, 90th percentile {figures['p90_ms']:.1f} ms"
    if "wakeups" in figures:
        return f"{figures['wakeups']:.1f} for each of {figures['count']} writes"
    roles = ("servers", "workers", "producer")
    shares = ", ".join(f"{role} {figures[f'{role}_cpu_ms']:.2f}" for role in roles)
    text = f"{figures['rate']:,.0f} a second, {figures['cpu_ms']:.2f} ms of CPU each ({shares})"
    if figures["other_cores"] > _NOISY_CORES:
        text += f"; NOISY: other programs used {figures['other_cores']:.1f} cores"
    if figures["repeated"]:
        text += f"; {figures['repeated']} EXECUTED MORE THAN ONCE"
    return text


def summarize(rounds: Sequence[Round]) -> Iterator[str]:
    """Yield the lines of the summary: absolute figures, and then the ratios of each checkout."""
    names = system_names(rounds)
    yield f"\nMedian (lowest to highest) of {len(rounds)} round(s)"
    for row in _ABSOLUTE_ROWS:
        measured = {name: values for name in names if (values := row.values(rounds, name))}
        if measured:
            yield f"\n{row.title}"
        for name, values in measured.items():
            yield f"  {name:28}{_median_and_range(values, len(rounds))}"
    for name in names:
        if name.split()[0] == "raft3":
            yield f"\n| | {name} |\n|---|---|"
            for row in HEADLINE_ROWS:
                cell = _median_and_range(row.values(rounds, name), len(rounds))
                yield f"| {row.title} | {cell} |"


def _median_and_range(values: Sequence[float], rounds: int) -> str:
    if not values:
        return "not measured"
    median, low, high = map(format_number, (statistics.median(values), min(values), max(values)))
    incomplete = f", in only {len(values)} of {rounds} rounds" if len(values) < rounds else ""
    return f"{median} ({low} to {high}){incomplete}"
