"""Subcommands for durable functions: `raft work`, `raft runs` and `raft run`."""

from __future__ import annotations

import argparse
import importlib
import logging
import os
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import fields
from datetime import datetime
from pathlib import Path
from queue import Empty, SimpleQueue

from raft.cli import systemd
from raft.cli.admin import EXIT_FAILED, EXIT_OK, NO_SOCKET_MESSAGE, CommandResult, UsageError
from raft.cli.serve import configure_logging
from raft.cli.signals import on_stop_signal
from raft.client import RaftClient
from raft.errors import InvalidConfigError, RaftError
from raft.service.operations import format_local_time
from raft.shared import RunInfo, Shared, Worker
from raft.shared.client.connection import SharedConnection
from raft.shared.client.discovery import wait_for_address
from raft.shared.durable.functions import connections_with_functions
from raft.shared.durable.handles import list_runs
from raft.shared.fsm.run_commands import RUN_IDS_PREFIX
from raft.shared.fsm.run_store import STATES
from raft.types import one_line, sanitize_for_log
from raft.util.process_one import exit_immediately

_log = logging.getLogger("raft.work")

_POLL_INTERVAL = 0.5  # seconds between checks for a failed worker
_SUMMARY_FIELDS = ("number", "function", "id", "state", "why", "since", "started", "tries")


def work(options: argparse.Namespace) -> CommandResult:
    """Run a worker that executes an application's durable functions.

    A stop signal ends the worker after its running steps finish. Sending the same signal again
    ends the process immediately.
    """
    if options.sockets:
        os.environ["RAFT_SOCKET"] = options.sockets[-1]  # used by a `Shared()` that has no address
    options.prepare_worker()
    parts = _import_durable_functions(options.modules)
    configure_logging(as_json=options.json)
    if options.sockets and parts.node_identity() != options.sockets[-1]:
        _log.warning("--socket is ignored, because the application names its node itself")
    signals: SimpleQueue[int] = SimpleQueue()
    received: set[int] = set()

    def stop(number: int) -> None:
        if number in received:
            exit_immediately(number)
        received.add(number)
        signals.put(number)

    on_stop_signal(stop)
    worker = Worker(parts, options.threads)
    systemd.notify("READY=1")
    while worker.failure is None:
        try:
            signals.get(timeout=_POLL_INTERVAL)
            break
        except Empty:
            pass
    systemd.notify("STOPPING=1")
    _log.info(
        "stopping; waiting for running steps to finish before the shutdown timeout: seconds=%g",
        options.patience,
    )
    has_ended = worker.stop(options.patience)
    if worker.failure is not None:
        raise RaftError(f"the worker stopped because of an error: {worker.failure}")
    if not has_ended:
        _log.warning(
            "shutdown timed out while steps were still running; other workers will rerun them"
        )
    return CommandResult("", None, EXIT_OK if has_ended else EXIT_FAILED)


def _import_durable_functions(names: Sequence[str]) -> SharedConnection:
    """Import each MODULE or MODULE:NAME, and return the connection its durable functions use."""
    sys.path.insert(0, str(Path.cwd()))
    named = []
    for module, _, attribute in (name.partition(":") for name in names):
        try:
            found = importlib.import_module(module)
            named += [getattr(found, attribute)] if attribute else []
        except (ImportError, AttributeError, RaftError) as error:
            raise RaftError(
                f"{module} cannot be imported: {error}. Expected MODULE:NAME, for example"
                " shop.app:shared"
            ) from error
    if wrong := [type(each).__name__ for each in named if not isinstance(each, Shared)]:
        raise RaftError(f"NAME in MODULE:NAME must be an instance of Shared, not {wrong[0]}")
    places = {
        each.node_identity(): each
        for each in [each._parts for each in named] or connections_with_functions()
    }
    if not places:
        raise RaftError(
            "no durable function was found: specify the modules that define your"
            " @shared.durable functions"
        )
    if len(places) > 1:
        raise UsageError(
            "the durable functions are registered on different nodes: use MODULE:NAME to"
            " select one Shared instance"
        )
    ((place, parts),) = places.items()
    if not place:
        try:
            wait_for_address()
        except InvalidConfigError:
            raise UsageError(NO_SOCKET_MESSAGE) from None
    return parts


def runs(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """List durable functions, or their runs."""
    parts = SharedConnection(client)
    if options.function or options.state:
        found = list_runs(parts, options.function, options.state, options.most)
        rows = [
            (
                run.number,
                run.function,
                run.id,
                run.state,
                _format_time(run.since),
                sanitize_for_log(run.why),
            )
            for run in found
        ]
        text = _format_table(("run", "function", "id", "state", "since", "why"), rows)
        data = [{name: getattr(run, name) for name in _SUMMARY_FIELDS} for run in found]
        return CommandResult(text if found else "No matching runs.", {"runs": data})
    functions = parts.query_runs("functions")
    for each in functions.values():
        del each["events"]  # event counts are local to this server, not cluster-wide
    counts = [
        (
            name,
            *(each[state] for state in STATES),
            each["workers"],
            _format_age(each["ready_since"]),
        )
        for name, each in functions.items()
    ]
    text = _format_table(("function", *STATES, "workers", "ready for"), counts)
    return CommandResult(text if counts else "No runs and no workers.", {"functions": functions})


def run(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Show, cancel or retry one run of a durable function."""
    if options.after is not None and not options.repeat:
        raise UsageError("--after requires --repeat")
    if not options.number.isdecimal() or int(options.number) >> 62:
        raise RaftError(_advise_on_run_id(SharedConnection(client), options.number))
    found = Shared(client).run(options.number)
    if options.cancel and not found.cancel() and found.look().state != "failed":
        raise RaftError(f"run {found.number} is done, so it cannot be cancelled")
    if options.repeat and not found.repeat(options.after):
        info = found.look()
        raise RaftError(
            f"run {found.number} is {info.state}{info.why and ': '}{info.why}. A run can be"
            " repeated only if it has failed, or is waiting for a retry or for a worker with"
            " matching code"
        )
    info = found.look()
    data = {each.name: getattr(info, each.name) for each in fields(info)}
    return CommandResult(_describe(info), data | {"steps": [step._asdict() for step in info.steps]})


def _advise_on_run_id(parts: SharedConnection, typed: str) -> str:
    """Return the error for an argument that is no run number, with the runs that have it as id."""
    commands = [
        f"`raft run {entries[typed][1]}` ({function})"
        for function in parts.query_runs("functions")
        if (entries := parts.query("get", RUN_IDS_PREFIX + function, [typed]))
    ]
    advice = f" For the run with this id, use {' or '.join(commands)}." if commands else ""
    return f"{typed!r} is not a run number.{advice} `raft runs FUNCTION` lists numbers and ids"


def _describe(run: RunInfo) -> str:
    arguments = [*map(repr, run.args), *(f"{name}={value!r}" for name, value in run.named.items())]
    lines = [
        f"run {run.number}: {run.function}({sanitize_for_log(', '.join(arguments))})"
        + (f", id {run.id}" if run.id else ""),
        f"started {_format_time(run.started)}",
        *(
            f"  {step.name}  {_format_time(step.at)}  {sanitize_for_log(repr(step.result))}"
            for step in run.steps
        ),
        *(
            f"  answer {name}: {sanitize_for_log(repr(value))}"
            for name, value in run.answers.items()
        ),
        f"{run.state} since {_format_time(run.since)}:"
        f" {run.why or sanitize_for_log(repr(run.result))}",
    ]
    return "\n".join([*map(one_line, lines), *run.error.splitlines()[1:]])


def _format_time(at: datetime) -> str:
    return format_local_time(at.timestamp())


def _format_age(since: float | None) -> str:
    return "" if since is None else f"{max(0.0, time.time() - since):.0f} s"


def _format_table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    cells = [[one_line(str(cell)) for cell in row] for row in (head, *rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in cells)
