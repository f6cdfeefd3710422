"""Run the rounds of each event, with the systems in turns."""

import json
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from benchmarks.harness.command import name_checkouts
from benchmarks.harness.installation import Installation
from benchmarks.harness.processes import TIMEOUT, BenchmarkError
from benchmarks.pauses.cluster import Cluster
from benchmarks.pauses.events import EVENTS
from benchmarks.pauses.summary import Report
from benchmarks.web.settings import OURS, SYSTEMS, Settings


def run_rounds(options: Namespace) -> Report:
    """Measure the installed systems. One that fails sits out the remaining rounds of that event."""
    installation = Installation(options.peers and options.peers.resolve())
    versions = installation.report({name: SYSTEMS[name] for name in options.systems})
    if not versions:
        raise SystemExit("Nothing to measure: none of these systems is installed.")
    checkouts = name_checkouts(OURS, options.checkout) if OURS in versions else {}
    plan = {name: Settings(OURS, checkout) for name, checkout in checkouts.items()}
    plan |= {system: Settings(system) for system in versions if system != OURS}
    report = Report(vars(options), versions, [{} for _ in range(options.rounds)], [])
    with tempfile.TemporaryDirectory(prefix="bench-pauses-") as cache:
        for checkout in checkouts.values():
            _compile(checkout, cache)
        for event in options.events:
            with ExitStack() as stack:
                clusters = {}
                for name, settings in plan.items():
                    clusters[name] = Cluster(settings, EVENTS[event], installation, cache)
                    stack.enter_context(closing(clusters[name])).start()
                _repeat(event, clusters, options, report)
    return report


def _compile(checkout: str, cache: str) -> None:
    """Fill the cache of byte code once, or all the first nodes would do so side by side."""
    command = [sys.executable, "-X", f"pycache_prefix={cache}", "-m", "raft", "serve", "--help"]
    subprocess.run(command, cwd=checkout, env={}, stdout=subprocess.DEVNULL, timeout=TIMEOUT)


def _repeat(event: str, clusters: dict[str, Cluster], options: Namespace, report: Report) -> None:
    for name, cluster in clusters.items():
        with _reporting_failure(f"{name} ({event})", cluster, report):
            cluster.prepare(options.entries)
    for number, results in enumerate(report.rounds, 1):
        began, pauses = time.monotonic(), []
        # The order is fixed, so that each cluster settles during the turns of all the others.
        for name, cluster in clusters.items():
            if not cluster.has_failed:
                with _reporting_failure(f"{name} ({event})", cluster, report):
                    figures = results.setdefault(name, {})[event] = cluster.measure()
                    pauses.append(f"{name} {figures['pause_ms']:,.0f} ms")
        seconds = time.monotonic() - began
        print(f"{event}, round {number} took {seconds:.1f} s: {'; '.join(pauses)}", flush=True)
        if options.json:
            options.json.write_text(json.dumps(report._asdict(), indent=1, default=str))


@contextmanager
def _reporting_failure(name: str, cluster: Cluster, report: Report) -> Iterator[None]:
    try:
        yield
    except (BenchmarkError, OSError, subprocess.TimeoutExpired) as error:
        print(f"{name} FAILED: {error}; the logs are in {cluster.folder}", flush=True)
        cluster.has_failed = True
        report.failed.append(name)
