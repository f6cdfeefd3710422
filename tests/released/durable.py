"""Finish the durable functions that another release has begun.

Part `runs` starts this checkout on the folder and the backup that a release left behind. Part
`workers` hands runs between live processes of both releases. Both compare what `Shop.finish`
reports with what the release itself reported: results, step keys, and which steps executed.
"""

from __future__ import annotations

import importlib
import json
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import raft.shared
from raft.backup import restore_backup, save_backup
from raft.client import RaftClient
from raft.endpoint import Endpoint
from raft.shared import Shared
from tests.released.nodes import (
    ROOT,
    Ledger,
    differences,
    leading,
    running,
    spawn,
    unpack,
    unpack_sources,
)
from tests.released.shop import (
    TIMEOUT,
    YEAR,
    Shop,
    caught_as,
    make_error,
    public_errors,
    wait_until,
)

HOW = {"by": "open_node", "shared": True}
BATCHES = ["snapshot", "log"]  # named after where the stored runs of each are
# Not public, but a step can raise them. A replay must still catch them by their public base class.
PRIVATE_ERRORS = ["LinkLostError", "NotServedError", "LoopError"]
_RECORDED_PAUSE = 3.0  # seconds; longer than the recording takes, so that the timers are pending
_SCHEDULE_CLOCK = "raft.shared.durable.worker.scheduler.calendar_time"


class ErrorMachine(Ledger):
    """Raises the error that a command names, and returns the error that a query names."""

    def apply(self, log: raft.Log) -> int:
        raise make_error(log.data.decode())

    def query(self, question: bytes) -> Exception:
        return make_error(question.decode())


# ---- each in a process of its own, with the sources of either release ----


def record(folder: str) -> dict[str, int]:
    """Leave half-finished runs in a snapshot, and in the log after it."""
    with running(Path(folder), HOW, Ledger()) as node:
        leading([node])
        shared = Shared(node)
        shop = Shop(shared, BATCHES, is_broken=True)
        schedules = shop.add_schedules()
        # The worker believes that it is years ago, so that every later check has missed a due time.
        with mock.patch(_SCHEDULE_CLOCK, return_value=50.5 * YEAR) as clock:
            shared.work()
            wait_until(lambda: len(shared.sizes()["keys"]) == len(schedules), "the schedules")
            clock.return_value += YEAR
            wait_until(lambda: len(shared.runs(state="done")) == len(schedules), "scheduled runs")
            numbers = shop.begin_errors("public errors", sorted(public_errors()))
            numbers |= shop.begin_errors("private errors", PRIVATE_ERRORS)
            numbers |= shop.begin("snapshot", _RECORDED_PAUSE)
            node.snapshot().result(TIMEOUT)
            numbers |= shop.begin("log", _RECORDED_PAUSE)
            for batch in BATCHES:
                sleeper = shared.run(numbers[f"{batch}: sleeping"])
                wait_until(lambda run=sleeper: run.look().why == "sleeps", "a sleeping run")
            node.shutdown().result(TIMEOUT)  # before the worker sees the real time
    return numbers


def back_up(folder: str, backup: str) -> None:
    """Make a backup from a copy of the folder, because a backup takes another snapshot."""
    with (
        tempfile.TemporaryDirectory() as temp,
        running(shutil.copytree(Path(folder), Path(temp) / "n1"), HOW, Ledger()) as node,
    ):
        leading([node])
        save_backup(node, backup)


def finish_stored(folder: str, backup: str, numbers: dict[str, int]) -> dict[str, Any]:
    """Finish the runs in a folder, or those of a backup if one is given."""
    with running(Path(folder), HOW, Ledger()) as node:
        leading([node])
        if backup:
            restore_backup(node, backup, TIMEOUT)
        shop = Shop(Shared(node, timeout=TIMEOUT), BATCHES, is_broken=False)
        return shop.finish(numbers, shop.add_schedules())


def serve(folder: str) -> None:
    with (
        running(Path(folder) / "n1", HOW, ErrorMachine()) as node,
        Endpoint(node, f"unix://{folder}/socket"),
    ):
        leading([node])
        print("up", flush=True)
        sys.stdin.read()


def begin_live(folder: str, errors: list[str]) -> dict[str, int]:
    """Leave half-finished runs at a node. The process then exits in the middle of a step."""
    shared = Shared(f"unix://{folder}/socket", timeout=TIMEOUT)
    shop = Shop(shared, ["log"], is_broken=True)
    shared.durable(lambda: None, name="tick", every=0.2)
    # Open the session before threads race to do so. In a 0.1.0 client each would open its own, and
    # a 0.1.0 node would give up the worker only after its TTL, not at the exit of the process.
    shared.counter("starts").add()
    shared.work()
    numbers = shop.begin_errors("public errors", errors) | shop.begin("log", 0.3)
    for label in ("delayed", "sleeping", "timing out"):  # they may or may not have ended by now
        shared.run(numbers.pop(f"log: {label}")).result(TIMEOUT)
    wait_until(lambda: shared.runs("tick", state="done"), "a scheduled run")
    return numbers


def finish_live(folder: str, numbers: dict[str, int], errors: list[str]) -> dict[str, Any]:
    """Finish the runs at a node, and report the class that each error of the node has here."""
    with RaftClient(f"unix://{folder}/socket") as client:
        found = Shop(Shared(client, timeout=TIMEOUT), ["log"], is_broken=False).finish(numbers, [])
        found["returned"] = {n: caught_as(client.query(n.encode(), TIMEOUT)) for n in errors}
        found["raised"] = {}
        for name in (each for each in errors if not hasattr(raft.errors, each)):
            try:
                client.call(name.encode(), TIMEOUT)
            except Exception as error:  # noqa: BLE001 - its class is the result
                found["raised"][name] = caught_as(error)
    return found


def _shorten_tracebacks() -> None:
    """Keep this host's directories out of the tracebacks that recorded runs store."""
    format_frame = traceback.StackSummary.format_frame_summary

    def shortened(*arguments: Any, **options: Any) -> str:
        text = format_frame(*arguments, **options)
        return text.replace(f"{ROOT}/", "").replace(f"{sys.base_prefix}/", "")

    traceback.StackSummary.format_frame_summary = shortened


def main() -> None:
    logging.disable(logging.CRITICAL)
    _shorten_tracebacks()
    module, name, *arguments = json.loads(sys.argv[1])
    try:
        print(json.dumps(getattr(importlib.import_module(module), name)(*arguments)), flush=True)
    except Exception:  # noqa: BLE001 - the root of the process
        traceback.print_exc()
        os._exit(1)
    os._exit(0)  # a worker may be blocked in a step


# ---- in the process of the check ----


def call(sources: Path, function: Any, *arguments: Any) -> Any:
    """Call a function, such as those above, in a new process, and return its result."""
    request = json.dumps([function.__module__, function.__name__, *arguments])
    with spawn(sources, "tests.released.durable", request) as process:
        try:
            out, errors = process.communicate(timeout=3 * TIMEOUT)
        except subprocess.TimeoutExpired:
            raise RuntimeError(f"{function.__name__} does not end") from None
        finally:
            process.kill()
    if process.returncode:
        raise RuntimeError(f"{function.__name__}: " + errors.strip().rpartition("\n")[2])
    return json.loads(out)


def hand_over(node: Path, first: Path, second: Path, errors: list[str]) -> dict[str, Any]:
    """Begin runs with the sources `first` and finish them with `second`, at a `node`."""
    with (
        tempfile.TemporaryDirectory() as temp,
        spawn(node, "tests.released.durable", json.dumps([__name__, "serve", temp])) as served,
    ):
        if served.stdout.readline() != "up\n":
            raise RuntimeError(f"the node does not start: {served.stderr.read()[-300:]}")
        numbers = call(first, begin_live, temp, errors)
        return call(second, finish_live, temp, numbers, errors)


def compare(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    """Yield the differences between two reports, starting with the steps that executed."""
    was, now = sorted(old["executed"]), sorted(new["executed"])
    if was != now:
        added = [key for key in now if now.count(key) > was.count(key)]
        missing = [key for key in was if key not in now]
        yield (
            f"a recorded step ran again, or a step key changed: {len(added)} unexpected keys"
            f" {added[:2]}, {len(missing)} missing keys {missing[:2]}"
        )
    found = list(differences({**old, "executed": None}, {**new, "executed": None}))
    yield from found[:3]
    if found[3:]:
        yield f"and {len(found[3:])} more differences"


def check_runs(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp, ThreadPoolExecutor() as pool:
        places = {
            "from the folder": (str(unpack(state / "runs.tar.xz", Path(temp)) / "n1"), ""),
            "from the backup": (f"{temp}/restored", str(state / "of-runs.raft")),
        }
        reports = {
            what: pool.submit(call, ROOT, finish_stored, *place, promised["numbers"])
            for what, place in places.items()
        }
        yield from compare_all(promised["report"], reports)


def check_workers(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp, ThreadPoolExecutor() as pool:
        sources = {"old": unpack_sources(state / "sources.tar.xz", Path(temp)), "new": ROOT}
        errors = list(promised["returned"])
        reports = {
            f"{node} node, {first} worker, then {second} worker": pool.submit(
                hand_over, sources[node], sources[first], sources[second], errors
            )
            for node in sources
            for first, second in (("old", "new"), ("new", "old"))
        }
        yield from compare_all(promised, reports)


def compare_all(promised: dict[str, Any], reports: dict[str, Any]) -> Iterator[str]:
    """Yield the differences of each report, which is a future, from the promised one."""
    for what, report in reports.items():
        try:
            yield from (f"{what}: {why}" for why in compare(promised, report.result()))
        except RuntimeError as error:
            yield f"{what}: {error}"


if __name__ == "__main__":
    main()
