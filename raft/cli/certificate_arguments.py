"""Argument parsers for `raft certificates`.

They are separate from `raft.cli.certificates` so that building the CLI's parser does not require
the optional cryptography package.
"""

from __future__ import annotations

import argparse
from pathlib import Path


def add_actions(parser: argparse.ArgumentParser) -> list[argparse.ArgumentParser]:
    """Add the `create`, `issue`, `revoke` and `list` subcommands, and return their parsers."""
    commands = parser.add_subparsers(dest="command", required=True)

    def command(name: str, text: str, days: int, days_text: str) -> argparse.ArgumentParser:
        made = commands.add_parser(name, help=text, description=text)
        made.add_argument("folder", type=Path, help="of the authority; keep it from the servers")
        made.add_argument("--days", type=int, default=days, help=f"{days_text} (default {days})")
        return made

    created = command("create", "make an authority", 3650, "how long it is valid")
    created.add_argument("--name", default="raft cluster", help="how people know the authority")
    issued = command("issue", "make or renew certificates", 365, "how long they are valid")
    revoked = command("revoke", "list certificates that count no more", 90, "until a new list")
    issued.add_argument(
        "ids", nargs="+", metavar="ID", help="the server's id, as in Config.local_id"
    )
    revoked.add_argument("ids", nargs="*", metavar="ID", help="nobody: only renew the list")
    listed = commands.add_parser("list", help="show what was issued, and how long it is valid")
    listed.add_argument("folder", type=Path)
    return [created, issued, revoked, listed]
