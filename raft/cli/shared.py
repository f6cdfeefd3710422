"""Subcommands for the shared primitives: `raft shared` and `raft lock`."""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
from contextlib import suppress
from typing import Any

from raft.cli.admin import CommandResult, UsageError
from raft.client import RaftClient
from raft.errors import RaftError
from raft.runtime import THREADS
from raft.service.operations import format_local_time
from raft.shared import LockTakenError, Shared
from raft.shared.client.connection import SharedConnection, describe_sizes
from raft.shared.dicts import SharedDict
from raft.shared.fsm.commands import DeleteKeys
from raft.shared.inspection import LOCK_PREFIXES, Holder, list_holders, list_jobs
from raft.types import one_line, sanitize_for_log

_EXIT_LOCK_HELD = 75  # exit status if the lock is held elsewhere (EX_TEMPFAIL in sysexits.h)
_EXIT_COMMAND_NOT_FOUND = (
    127  # exit status if the command cannot be started, like a shell's "not found"
)
_PAGE_SIZE = 1000


def shared(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Show lock holders, scheduled jobs or a shared dict, or force-release a lock."""
    parts = Shared(client)
    if options.free is not None:
        if options.part:
            raise UsageError(f"--free takes one lock, but {options.part} was also given")
        return _force_release(parts, options.free)
    if options.part:
        return _show_dict(parts, options.part, options.prefix)
    held, jobs = _holder_rows(parts._parts), list_jobs(parts._parts)
    sizes = dict(parts.sizes())
    lines = [describe_sizes(sizes)]
    lines += [
        f"{row['part']}: {row['owner']}, {row['seconds']:.0f} s until it must be renewed"
        for row in held
    ]
    for name, job in jobs.items():
        due = "time unknown" if job["due"] is None else format_local_time(job["due"])
        lines.append(f"job {name}: {job['state']}, due {due}")
    return CommandResult("\n".join(map(one_line, lines)), sizes | {"held": held, "jobs": jobs})


def _holder_rows(parts: SharedConnection) -> list[dict[str, Any]]:
    """Return a JSON-serializable row for every current lease holder, fetching all pages."""
    found: list[Holder] = []
    while (
        len(page := list_holders(parts, found[-1][:2] if found else [], _PAGE_SIZE)) == _PAGE_SIZE
    ):
        found += page
    return [
        {
            "part": sanitize_for_log(each.part),
            "key": sanitize_for_log(str(each.key)),
            "owner": each.owner,
            "token": each.token,
            "seconds": each.seconds,
            "tries": each.tries,
        }
        for each in found + page
    ]


def _show_dict(parts: Shared, part: str, prefix: str) -> CommandResult:
    if not part.startswith(("dict/", "counter/")):
        raise RaftError(f"{part!r} is not a dict: use dict/NAME, or counter/NAME")
    items = SharedDict(parts._parts, part).items(prefix)
    lines = [
        f"{sanitize_for_log(key)}: {sanitize_for_log(repr(value))}".lstrip(": ")
        for key, value in items.items()
    ]
    return CommandResult("\n".join(lines), items)


def _force_release(parts: Shared, part: str) -> CommandResult:
    if not part.startswith(LOCK_PREFIXES):
        raise RaftError(f"{part!r} is not a lock: use lock/NAME, or semaphore/NAME")
    count = parts._parts.apply(DeleteKeys(part, None, None))
    who = f"{count} holder(s) will find out at their next renewal" if count else "it was not held"
    return CommandResult(f"{part} is free: {who}", {"freed": count})


def lock(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Run a command while holding a distributed lock, and exit with the command's status.

    The command receives SIGTERM if the lock is lost. Its fencing token is in RAFT_LOCK_TOKEN.
    """
    running: list[subprocess.Popen[bytes]] = []

    def end(*_: object) -> None:
        for process in running:
            process.terminate()

    make = Shared(client).lock if options.places == 1 else Shared(client).semaphore
    taking = make(options.name, options.places, ttl=options.ttl, wait=options.wait, on_lost=end)
    began = THREADS.monotonic()
    try:
        with taking as turn:
            environment = os.environ | {"RAFT_LOCK_TOKEN": str(turn.token)}
            before = signal.signal(signal.SIGTERM, end)  # forward SIGTERM to the child process
            try:
                running.append(subprocess.Popen(options.command, env=environment))
                if not turn.is_held():
                    end()
                status = _wait(running[0])
            except OSError as error:
                print(f"raft: {options.command[0]}: {error.strerror}", file=sys.stderr)
                status = _EXIT_COMMAND_NOT_FOUND
            finally:
                signal.signal(signal.SIGTERM, before)
            return CommandResult("", {"status": status, "token": turn.token}, status)
    except LockTakenError:
        text = f"could not acquire {options.name} within {THREADS.monotonic() - began:.0f} s"
        # Losing is normal when cron starts the same job on every host, so --quiet hides it.
        if not options.quiet:
            print(f"raft: {text}: `raft shared` lists its holders", file=sys.stderr)
        return CommandResult("", {"status": _EXIT_LOCK_HELD}, _EXIT_LOCK_HELD)


def _wait(process: subprocess.Popen[bytes]) -> int:
    """Wait for the process and return its exit status, or 128 + N if signal N killed it.

    KeyboardInterrupt is ignored, because the terminal also sends Ctrl-C to the child.
    """
    while True:
        with suppress(KeyboardInterrupt):
            status = process.wait()
            return status if status >= 0 else 128 - status
