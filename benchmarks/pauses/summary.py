"""Format the pauses as text.

A pause depends on random timers more than on the machine's speed during its round. So ratios
compare medians, and not the figures of one round.
"""

from collections.abc import Iterator, Sequence
from statistics import median
from typing import Any, NamedTuple

from benchmarks.harness.figures import Figure, Round, Row, median_and_range, system_names
from benchmarks.pauses.events import EVENTS
from benchmarks.web.settings import OURS


class Report(NamedTuple):
    """All that a run has found, as `--json` stores it."""

    options: dict[str, Any]
    versions: dict[str, list[str]]
    rounds: list[Round]
    failed: list[str]


def summarize(report: Report) -> Iterator[str]:
    """Yield the lines of the summary."""
    yield ""
    for system, versions in report.versions.items():
        yield f"{system}: {', '.join(versions)}"
    yield f"The longest write in ms: median and range of {len(report.rounds)} round(s)."
    for name in report.options["events"]:
        event = EVENTS[name]
        entries = f", {report.options['entries']:,} entries" if event.is_restart else ""
        yield f"\n{event.title}{entries}"
        yield from _describe_event(report.rounds, name)
    if report.failed:
        yield f"\nFAILED: {', '.join(report.failed)}"
    else:
        yield "\nNo acknowledged write was lost, and no write was applied twice."


def _describe_event(rounds: Sequence[Round], event: str) -> Iterator[str]:
    def values(name: str, key: str, event: str = event) -> list[float]:
        return Row(key, Figure(event, key)).values(rounds, name)

    pauses = {name: found for name in system_names(rounds) if (found := values(name, "pause_ms"))}
    for name, own in pauses.items():
        failed, writes = sum(values(name, "failed")), sum(values(name, "writes"))
        spread = median_and_range(own, len(rounds))
        yield f"  {name:22} {spread:26} {failed:,.0f} failed calls in {writes:,.0f} writes"
    pairs = [(name, "etcd") for name in pauses if name != "etcd"]
    pairs += [(OURS, name) for name in pauses if name.startswith(f"{OURS} ")]
    for name, other in pairs:
        if name in pauses and other in pauses:
            own, baseline = pauses[name], median(pauses[other])
            line = f"  {f'{name} / {other}':22} {median(own) / baseline:.3f}"
            if other == "etcd":
                short = sum(pause < baseline / 10 for pause in own)
                line += f"; {short} of {len(own)} rounds under a tenth of etcd's median"
                line += f", and {sum(pause > baseline / 4 for pause in own)} over a quarter"
            yield line
    for name, own in pauses.items():
        if event == "move" and (staying := values(name, "pause_ms", "restart")):
            yield f"  {f'{name} / one address':22} {median(own) / median(staying):.3f}"
