"""The entry point of `raft lock`: acquires the lock, runs the command, and releases the lock."""

import argparse
import signal
import sys

from raft.cli.admin import CommandResult
from raft.cli.lock.supervisor import supervise
from raft.client import RaftClient
from raft.runtime import THREADS
from raft.shared import LockTakenError, Shared

_EXIT_LOCK_HELD = 75  # exit status if the lock is held elsewhere (EX_TEMPFAIL in sysexits.h)


def lock(client: RaftClient, options: argparse.Namespace) -> CommandResult:
    """Run a command while holding a distributed lock, and exit with the command's status.

    If the command is aborted, the lock is released only when its process group is empty. The
    command's fencing token is in RAFT_LOCK_TOKEN.
    """
    make = Shared(client).lock if options.places == 1 else Shared(client).semaphore
    began = THREADS.monotonic()
    try:
        with make(options.name, options.places, ttl=options.ttl, wait=options.wait) as held:
            status, killed_by = supervise(options.command, held, options.kill_after)
            options.was_interrupted = killed_by == signal.SIGINT
            return CommandResult("", {"status": status, "token": held.token}, status)
    except LockTakenError:
        text = f"could not acquire {options.name} within {THREADS.monotonic() - began:.0f} s"
        # Losing is normal when cron starts the same job on every host, so --quiet hides it.
        if not options.quiet:
            print(f"raft: {text}: `raft shared` lists its holders", file=sys.stderr)
        return CommandResult("", {"status": _EXIT_LOCK_HELD}, _EXIT_LOCK_HELD)
