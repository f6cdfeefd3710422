"""Finish the durable functions that another release has begun.

The check starts this checkout on the folder and the backup that a release left behind. It compares
what `Shop.finish` reports with what the release reported: results, step keys, and executed steps.
"""

import shutil
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

from raft.backup import restore_backup, save_backup
from raft.shared import Shared
from tests.released.children import call
from tests.released.nodes import (
    ROOT,
    Ledger,
    differences,
    leading,
    running,
    unpack,
)
from tests.released.shop import (
    TIMEOUT,
    YEAR,
    Shop,
    public_errors,
    wait_until,
)

HOW = {"by": "open_node", "shared": True}
BATCHES = ["snapshot", "log"]  # named after where the stored runs of each are
# Not public, but a step can raise them. A replay must still catch them by their public base class.
PRIVATE_ERRORS = ["LinkLostError", "NotServedError", "LoopError"]
_RECORDED_PAUSE = 3.0  # seconds; longer than the recording takes, so that the timers are pending
_SCHEDULE_CLOCK = "raft.shared.durable.worker.scheduler.calendar_time"


# ---- each in a process of its own ----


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


def shorten_tracebacks() -> None:
    """Keep this host's directories out of the tracebacks that recorded runs store."""
    format_frame = traceback.StackSummary.format_frame_summary

    def shortened(*arguments: Any, **options: Any) -> str:
        text = format_frame(*arguments, **options)
        return text.replace(f"{ROOT}/", "").replace(f"{sys.base_prefix}/", "")

    traceback.StackSummary.format_frame_summary = shortened


# ---- in the process of the check ----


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


def compare_stored(
    finish: Callable[..., Any], folder: Path, backup: Path, promised: dict[str, Any]
) -> Iterator[str]:
    """Finish the runs of a folder and of a backup, and yield the differences from the record."""
    for what, place in (
        ("from the folder", (str(folder), "")),
        ("from the backup", (str(folder.with_name("restored")), str(backup))),
    ):
        report = call(finish, *place, promised["numbers"])
        yield from (f"{what}: {why}" for why in compare(promised["report"], report))


def check_runs(state: Path, promised: dict[str, Any]) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temp:
        folder = unpack(state / "runs.tar.xz", Path(temp)) / "n1"
        yield from compare_stored(finish_stored, folder, state / "of-runs.raft", promised)
