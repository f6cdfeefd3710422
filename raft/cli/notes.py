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


def add_notes(parser: argparse.ArgumentParser, notes: str) -> None:
    """Append `notes` to a command's help. argparse alone would join the paragraphs into one."""
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    paragraphs = notes.strip().split("\n\n")
    parser.epilog = "\n\n".join(
        textwrap.fill(each, _WIDTH, break_on_hyphens=False) for each in paragraphs
    )
