"""Format the figures of the rounds as text. Ratios always compare figures of the same round."""

import statistics
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from benchmarks.harness.figures import (
    NOISY_CORES,
    Figure,
    Figures,
    Round,
    Row,
    format_number,
    median_and_range,
    system_names,
)
from benchmarks.web.settings import MACHINES, OURS

_COLUMNS = {
    "rate": "ops/s",
    "median_ms": "median ms",
    "p99_ms": "p99 ms",
    "callers_cpu_us": "callers us",
    "servers_cpu_us": "servers us",
    "wakeups": "wake-ups",
    "batch": "batch",
}
_RATIOS_TO_ETCD = {"rate": "rate", "cpu_us": "CPU", "servers_cpu_us": "CPU, servers only"}
_RATIOS_TO_CHECKOUT = {"rate": "rate", "median_ms": "median", "p99_ms": "p99", "cpu_us": "CPU"}
_MIN_THREAD_CPU_US = 2.0


class Report(NamedTuple):
    """All that a run has found, as `--json` stores it."""

    options: dict[str, Any]
    versions: dict[str, list[str]]
    fsync_ms: float  # without `--sync-delay`
    rounds: list[Round]
    failed: list[str]  # the system of each failed turn


def describe(figures: Figures) -> str:
    """Return the progress line for one measurement."""
    text = (
        "{rate:7,.0f} a second, median {median_ms:5.2f} ms, p99 {p99_ms:6.2f} ms,"
        " CPU {callers_cpu_us:4.0f} + {servers_cpu_us:4.0f} us"
    ).format_map(figures)
    if figures["other_cores"] > NOISY_CORES:
        text += f"; NOISY: other programs used {figures['other_cores']:.1f} cores"
    if figures["leader_changed"]:
        text += "; THE LEADER CHANGED"
    return text


def summarize(report: Report, has_threads: bool = False) -> Iterator[str]:
    """Yield the lines of the summary: the conditions, and then a table and ratios for each load."""
    rounds, options = report.rounds, report.options
    names = system_names(rounds)
    yield ""
    for system, versions in report.versions.items():
        yield f"{system}: {', '.join(versions)}"
    yield (
        f"A sync takes {report.fsync_ms:.2f} ms; --sync-delay {options['sync_delay']:g},"
        f" --net-delay {options['net_delay']:g}, --pause {options['pause']:g},"
        f" --distant-follower {options.get('distant_follower', 0):g}"
    )
    yield f"Medians of {len(rounds)} round(s). CPU time (us) and wake-ups are per operation."
    for load in options["loads"]:
        yield f"\n{load:20}" + "".join(f"{title:>12}" for title in _COLUMNS.values())
        for name in names:
            medians = [_median(rounds, name, load, key) for key in _COLUMNS]
            cells = ["" if each is None else format_number(each) for each in medians]
            yield f"  {name:18}" + "".join(f"{cell:>12}" for cell in cells).rstrip()
        yield from _ratios(rounds, names, load)
        if has_threads:
            for name in names:
                yield from _threads(rounds, name, load)
    measured = [each for results in rounds for loads in results.values() for each in loads.values()]
    if noisy := sum(each["other_cores"] > NOISY_CORES for each in measured):
        yield f"\nNOISY: other programs ran during {noisy} of {len(measured)} measurements"
    if report.failed:
        yield f"\nFAILED: {', '.join(dict.fromkeys(report.failed))}"


def _median(rounds: Sequence[Round], name: str, load: str, key: str) -> float | None:
    values = Row(key, Figure(load, key)).values(rounds, name)
    return statistics.median(values) if values else None


def _ratios(rounds: Sequence[Round], names: Sequence[str], load: str) -> Iterator[str]:
    pairs = [(name, "etcd", _RATIOS_TO_ETCD) for name in names if name != "etcd"]
    pairs += [(OURS, name, _RATIOS_TO_CHECKOUT) for name in names if name.startswith(f"{OURS} ")]
    pairs.append((*MACHINES, _RATIOS_TO_CHECKOUT))
    for name, baseline, titles in pairs:
        if name not in names or baseline not in names:
            continue
        cells = []
        for key, title in titles.items():
            ratios = Row(title, Figure(load, key), Figure(load, key, baseline)).values(rounds, name)
            cells.append(f"{title} {median_and_range(ratios, len(rounds))}")
        yield f"  {f'{name} / {baseline}':19} {'; '.join(cells)}"


def _threads(rounds: Sequence[Round], name: str, load: str) -> Iterator[str]:
    keys = {key for results in rounds for key in results.get(name, {}).get(load, {})}
    for key in sorted(key for key in keys if key.startswith("thread ") and key.endswith("_cpu_us")):
        thread = key.removesuffix("_cpu_us")
        cpu = _median(rounds, name, load, key) or 0.0
        if cpu >= _MIN_THREAD_CPU_US:
            wakeups = _median(rounds, name, load, f"{thread}_wakeups")
            yield f"    {name}, {thread:40}{cpu:6.0f} us {wakeups:6.2f} wake-ups"
