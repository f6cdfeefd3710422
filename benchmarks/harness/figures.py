"""The figures of the rounds, and their medians. A ratio compares figures of the same round."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

NOISY_CORES = 0.2  # a measurement is marked if other programs use more

Figures = dict[str, float]
Round = dict[str, dict[str, Figures]]  # by system, and then by workload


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


def system_names(rounds: Sequence[Round]) -> list[str]:
    """Return the names of all systems that have figures."""
    return list(dict.fromkeys(name for results in rounds for name in results))


def format_number(value: float) -> str:
    """Return the value with about three significant digits."""
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def median_and_range(values: Sequence[float], rounds: int) -> str:
    """Return the median and the range as text, with a warning if rounds are missing."""
    if not values:
        return "not measured"
    median, low, high = map(format_number, (statistics.median(values), min(values), max(values)))
    incomplete = f", in only {len(values)} of {rounds} rounds" if len(values) < rounds else ""
    return f"{median} ({low} to {high}){incomplete}"


def describe_ratios(ratios: Sequence[float]) -> str:
    """Format the median, and its 95 % confidence interval by the sign test."""
    ordered = sorted(ratios)
    outside = max(0, math.floor(len(ordered) / 2 - 0.98 * math.sqrt(len(ordered))) - 1)
    low, high = ordered[outside], ordered[-1 - outside]
    return f"{statistics.median(ordered):.2f} ({low:.2f} to {high:.2f})"
