"""Format the figures of the rounds as text. Ratios always compare figures of the same round."""

from collections.abc import Iterator, Sequence

from benchmarks.harness.figures import (
    NOISY_CORES,
    Figure,
    Figures,
    Round,
    Row,
    median_and_range,
    system_names,
)

_CELERY_RATE = Figure("tasks", "rate", "celery")
_TASKS = Row("tasks a second with 16 callers", Figure("tasks", "rate"))
_START_MANY = Row("tasks a second with start_many", Figure("start_many", "rate"))
_STEPS = Row("functions of five steps a second", Figure("steps", "rate"))
_LATENCY = Row("median latency of one task, ms", Figure("latency", "median_ms"))
_P90 = Row("90th percentile of that latency, ms", Figure("latency", "p90_ms"))

_ABSOLUTE_ROWS = (
    _TASKS,
    _START_MANY,
    _STEPS,
    _LATENCY,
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
        "median latency of one task on an idle cluster, against Celery",
        _LATENCY.figure,
        Figure("latency", "median_ms", "celery"),
    ),
    Row("90th percentile of that latency, against its median", _P90.figure, _LATENCY.figure),
    Row(
        "thread wake-ups for one round of replication, with the client at a follower",
        Figure("wakeups", "wakeups"),
    ),
)


def describe(figures: Figures) -> str:
    """Return the progress line for one measurement."""
    if "median_ms" in figures:
        return f"median {figures['median_ms']:.1f} ms, 90th percentile {figures['p90_ms']:.1f} ms"
    if "wakeups" in figures:
        return f"{figures['wakeups']:.1f} for each of {figures['count']} writes"
    roles = ("servers", "workers", "producer")
    shares = ", ".join(f"{role} {figures[f'{role}_cpu_ms']:.2f}" for role in roles)
    text = f"{figures['rate']:,.0f} a second, {figures['cpu_ms']:.2f} ms of CPU each ({shares})"
    if figures["other_cores"] > NOISY_CORES:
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
            yield f"  {name:28}{median_and_range(values, len(rounds))}"
    for name in names:
        if name.split()[0] == "raft3":
            yield f"\n| | {name} |\n|---|---|"
            for row in HEADLINE_ROWS:
                cell = median_and_range(row.values(rounds, name), len(rounds))
                yield f"| {row.title} | {cell} |"
