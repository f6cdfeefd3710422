"""The paragraphs that end the `--help` of the add-ons' commands, with details of one command."""

from __future__ import annotations

import argparse
import textwrap

_WIDTH = 78  # what argparse uses on a terminal of 80 columns

EXPORT = """
The JSON of a dataclass is an object with the machine's fields. It omits the types, so it cannot be
restored. Dataclasses and dicts become objects, and sequences become arrays. A dict whose keys are
tuples or records, or would collide as texts, becomes a list of [key, value].

An enum member becomes its name, and bytes become Base64. A Decimal, a UUID and an infinite float
become their str(). Dates and times become ISO text, with any ZoneInfo in brackets, and a timedelta
becomes seconds.

An object that is in several places stands at the place nearest to the top, and elsewhere as
{"$ref": "#/orders/0"}. An object below 40 levels is a $ref into the array $deep, at the top.
"""

IMPORT = """
A SQLite database keeps its indexes and triggers, and no trigger fires. Existing rows that break a
foreign key stay. Unless the file is in WAL mode, its writers wait during the copy. To import into a
cluster that has data, pass --yes. With --migrations, the command waits until the remaining
migrations have run.

A dump must be UTF-8, or UTF-16 with a byte order mark. One that is truncated, or that reports
errors, is refused. A statement may have 500 million characters, and 5 million values. If the file
has only Windows line ends, a CR LF inside a quoted text becomes LF, with a warning. Otherwise it is
kept. `raft sql` decodes a script in the same way.
"""

LOCK = """
The exit status is that of the command, or 128 + N if signal N killed it. It is 75 if the lock was
not free within --wait seconds, 126 if the command is not executable, 127 if it was not found, and 1
if the lock was lost. No shell is involved, so a script needs a #! line.

The command runs in a process group. If it is aborted, the lock is released only when the whole
group has ended. If it exits and leaves background processes, `raft lock` warns after a second, and
releases the lock. `raft lock` cannot signal another user's process, or one that leaves the group,
as under `setsid`, or `timeout` without --foreground.

On SIGTERM or SIGHUP, `raft lock` sends SIGTERM to the group, and SIGKILL as --kill-after says. It
passes SIGINT and SIGQUIT on, and ends the group in the same way if the command then exits.

If renewals fail, it sends SIGTERM when a fifth of --ttl is left, and SIGKILL before the lock
expires. If an operator frees the lock, it sends SIGTERM at its next renewal, and SIGKILL within a
fifth of --ttl.

If `raft lock` is stopped, as by Ctrl-Z, a separate watchdog process kills the group before the lock
expires. After a SIGKILL, the watchdog also kills the group, but the node frees the lock without
waiting for that.
"""

SHARED = """
Freeing a queue moves all its leased items to the end of the queue, including those that wait for a
retry. They count as new items, so their tries start again. An item may be processed twice if its
owner is still working, or if this command is interrupted.
"""


def add_notes(parser: argparse.ArgumentParser, notes: str) -> None:
    """Append `notes` to a command's help. argparse alone would join the paragraphs into one."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    paragraphs = notes.strip().split("\n\n")
    parser.epilog = "\n\n".join(
        textwrap.fill(each, _WIDTH, break_on_hyphens=False) for each in paragraphs
    )
