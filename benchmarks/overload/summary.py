"""Format the figures of the cells as a Markdown table."""

from benchmarks.harness.figures import NOISY_CORES, format_number
from benchmarks.overload.cell import LOCK_TTL, Cell, Result

_MAX_START_DELAY = 0.1  # as a share of the timeout; beyond it, the load was not offered on time


def _format_optional(value: float | None) -> str:
    return "-" if value is None else f"{value:.2f}"


def format_column(cell: Cell, result: Result) -> dict[str, str]:
    """Return the figures of a cell as text, by the titles of their rows."""
    failed = result.failures.total()
    unknown = sum(count for failure, count in result.failures.items() if failure.is_unknown)
    is_write = cell.kind != "queries"
    if result.recovery_seconds is None:
        recovery = f"over {int(result.waited_seconds)}"
    else:
        recovery = f"{result.recovery_seconds:.1f}"
    successes = f"{cell.kind} that succeed, as a share of the capacity"
    column = {
        "capacity, requests a second": format_number(result.capacity),
        f"{successes}, in the last {cell.seconds / 3:.3g} s": f"{result.late_goodput:.2f}",
        f"the same in all {cell.seconds:g} s of the peak": f"{result.goodput:.2f}",
        "least share of one host in these successes": _format_optional(result.least_host_share),
        f"failed {cell.kind}": str(failed),
    }
    if is_write:
        share = f"{100 * unknown / failed:.1f} %" if failed else "-"
        column[f"failed {cell.kind} whose outcome is unknown"] = share
    column["seconds until the latency is normal"] = recovery
    column[f"a lock with ttl={LOCK_TTL:g}"] = "kept" if result.is_lock_kept else "lost"
    if is_write:
        column["log entries per applied command"] = _format_optional(result.entries_per_command)
    column["elections"] = str(result.elections)
    return column


def describe_conditions(cell: Cell, result: Result) -> str:
    """Return the errors of a cell, and the facts that show whether its figures are valid."""
    cores = ", ".join(f"{role} {used:.2f}" for role, used in result.cores.items())
    parts = [
        f"cores: {cores}",
        f"start delay p99 {1e3 * result.start_delay:.0f} ms",
        f"normal is at most {1e3 * result.normal_limit:.0f} ms",
        *(f"{count} {failure.error}" for failure, count in result.failures.most_common()),
    ]
    if result.cores["others"] > NOISY_CORES:
        parts.append("NOISY")
    if result.start_delay > _MAX_START_DELAY * cell.timeout:
        parts.append("CALLERS LATE")
    if result.open_requests:
        parts.append(f"{result.open_requests} REQUESTS NEVER ENDED")
    return "; ".join(parts)


def format_table(title: str, columns: dict[str, dict[str, str]]) -> str:
    """Return columns of `format_column` side by side, under their headings."""
    names = next(iter(columns.values()))
    rows = [[title, *columns]]
    rows += [[name, *(column[name] for column in columns.values())] for name in names]
    widths = [max(map(len, texts)) for texts in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    return "\n".join(f"| {' | '.join(map(str.ljust, row, widths, strict=False))} |" for row in rows)
