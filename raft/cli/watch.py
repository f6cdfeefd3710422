"""`raft watch`: a live view of the cluster as seen by one node, refreshed every second."""

import argparse
import os
import shutil
import sys
import textwrap
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from statistics import median
from typing import NamedTuple

from raft.cli.admin import CommandResult, check_node_reachable
from raft.cli.cluster_output import format_findings, format_servers, view_as_json, wrap
from raft.cli.output import dump_json
from raft.client import RaftClient
from raft.errors import RaftError
from raft.runtime import THREADS
from raft.service.cluster_view import ClusterView, ask_leader
from raft.status.findings import problem_texts
from raft.types import escape_unprintable

_REFRESH_INTERVAL = 1.0  # seconds between refreshes
_SLEEP_EVENT = threading.Event()  # never set; only a signal interrupts a wait on this event
_MAX_LATENCY_SAMPLES = 60  # write latency samples to keep, about one minute's worth
# Switch to and from the terminal's alternate screen, which preserves the previous contents.
_ENTER_ALT_SCREEN, _LEAVE_ALT_SCREEN = "\033[?1049h", "\033[?1049l"
_REDRAW = "\033[H\033[J"
_BOLD, _RED, _RESET_STYLE = "\033[1m", "\033[31m", "\033[m"


class StatusSample(NamedTuple):
    """A sample of the cluster's status, as reported by one node at one moment."""

    at: float
    view: ClusterView
    write_latencies: Sequence[float] = ()  # latencies of the recent test writes, in seconds
    test_entries: int = 0  # test entries written for this sample, which the commit rate excludes

    @property
    def stats(self) -> dict[str, str]:
        """The statistics of the node that was asked."""
        return self.view.own.stats

    @classmethod
    def collect(cls, client: RaftClient, before: StatusSample | None = None) -> StatusSample:
        """Sample a node's status and, if there is a leader, time a test write."""
        check_node_reachable(client)  # or the last picture would outlive a dead node for long
        sight = cls(
            THREADS.monotonic(),
            ClusterView(client, ask_leader(client)),
            before.write_latencies if before is not None else (),
        )
        if sight.view.leader:
            with suppress(RaftError, TimeoutError):  # a finding explains a failed write
                latest = client.time_write(_REFRESH_INTERVAL).applied
                sight = sight._replace(
                    write_latencies=[*sight.write_latencies[1 - _MAX_LATENCY_SAMPLES :], latest],
                    test_entries=1,
                )
        return sight

    def commit_rate(self, before: StatusSample | None) -> float:
        """Return the entries committed per second since the sample `before`."""
        if before is None or self.at <= before.at:
            return 0.0
        count = (
            int(self.stats["commit_index"])
            - int(before.stats["commit_index"])
            - before.test_entries
        )
        return max(0, count) / (self.at - before.at)


def watch(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Monitor the cluster live, refreshing every second until Ctrl-C."""
    is_screen = sys.stdout.isatty() and os.environ.get("TERM", "dumb") != "dumb"
    is_screen &= not options.json
    show = _as_json if options.json else format_line
    has_color = is_screen and not os.environ.get("NO_COLOR")
    before: StatusSample | None = None
    text = ""
    if is_screen:
        print(_ENTER_ALT_SCREEN, end="")
    try:
        while True:
            try:
                now = StatusSample.collect(client, before)
                text = "\n".join(format_table(now, before)) if is_screen else show(now, before)
                before = now
            except (RaftError, TimeoutError) as error:
                text = f"{time.strftime('%X')} {error}"
                if options.json:
                    text = dump_json({"at": time.time(), "error": str(error)})
            text = escape_unprintable(text)
            print(
                _REDRAW + _fit_to_terminal(text, has_color=has_color) if is_screen else text,
                flush=True,
            )
            _SLEEP_EVENT.wait(_REFRESH_INTERVAL)
    except KeyboardInterrupt:
        return CommandResult(text if is_screen else "")
    finally:
        if is_screen:
            print(_LEAVE_ALT_SCREEN, end="", flush=True)


def format_line(now: StatusSample, before: StatusSample | None) -> str:
    """Format a sample as one key=value line, for output to a file or a pipe."""
    lags = "".join(
        f" {peer.id}={peer.lag}" for peer in now.view.peers.values() if peer.lag is not None
    )
    return (
        f"{time.strftime('%X')} leader={now.view.leader or '-'} term={now.stats['term']}"
        f" committed={now.stats['commit_index']} rate={now.commit_rate(before):.0f}/s"
        f"{f' write={now.write_latencies[-1] * 1000:.1f}ms' if now.write_latencies else ''}"
        f" troubles={len(problem_texts(now.view.own.findings))}{' lag' if lags else ''}{lags}"
    )


def _as_json(now: StatusSample, before: StatusSample | None) -> str:
    found = {
        "at": time.time(),
        "leader": now.view.leader or None,
        "term": int(now.stats["term"]),
        "commit_index": int(now.stats["commit_index"]),
        "rate": now.commit_rate(before),
        "write": now.write_latencies[-1] if now.test_entries else None,
        "troubles": problem_texts(now.view.own.findings),
        "lag": {peer.id: peer.lag for peer in now.view.peers.values() if peer.lag is not None},
        "servers": [row._asdict() for row in now.view.rows()],
        **view_as_json(now.view, now.view.findings()),
    }
    return dump_json(found)


def format_table(now: StatusSample, before: StatusSample | None) -> Iterator[str]:
    """Yield the lines of the full-screen view: a summary, the server table and any problems."""
    stats, findings = now.stats, now.view.findings()
    yield now.view.headline(findings)
    who = f"{now.view.leader} leads" if now.view.leader else "nobody leads"
    yield f"{who} in term {stats['term']}, says {stats['server_id']}  {time.strftime('%X')}"
    yield (
        f"{int(stats['commit_index']):,} entries committed, {now.commit_rate(before):,.0f} a"
        " second;"
        f" a write to the disk of {stats['server_id']} takes"
        f" {float(stats['disk_seconds']) * 1000:.1f} ms"
    )
    waiting = int(stats["last_log_index"]) - int(stats["commit_index"])
    yield f"{waiting:,} entries wait for a majority, {stats['fsm_pending']} for the state machine"
    if now.write_latencies:
        yield (
            f"a command takes {median(now.write_latencies) * 1000:.1f} ms, and in the last minute"
            f" {max(now.write_latencies) * 1000:.1f} ms at most"
        )
    yield ""
    yield from format_servers(now.view, with_links=True)
    yield from format_findings(now.view.brief_findings(findings))


def _fit_to_terminal(text: str, *, has_color: bool) -> str:
    """Wrap and crop text to the terminal; with color, highlight the title and missing peers."""
    width, height = shutil.get_terminal_size()
    lines = [
        part for each in wrap(text).splitlines() for part in textwrap.wrap(each, width) or [""]
    ]
    if len(lines) >= height:
        lines[max(1, height - 2) :] = ["... `raft status` shows the rest"]
    if has_color:
        lines[0] = f"{_BOLD}{lines[0]}{_RESET_STYLE}"
        lines = [
            f"{_RED}{each}{_RESET_STYLE}" if each.endswith("  unreachable") else each
            for each in lines
        ]
    return "\n".join(lines)
