"""Opens a member's port before its application is imported, which can take many seconds.

The first election waits only for voters that accept connections (`disk_loss/first_election.py`).
But an application that builds its own node may bind the port itself, and only its import shows
that. So the file `raft.app` names the application for which the library last built the node. The
file is only a hint: it is not synced, and an error is ignored.

This needs `HOST` and `MEMBERS` before the import. It cannot cover imports that precede the call, as
with `embed(Shop)` or `manage.py`.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raft.errors import InvalidConfigError
from raft.transport.listening import has_reserved, release_reserved, reserve
from raft.util.variables import read_variable, split_list


@contextmanager
def open_port_early(application: str) -> Iterator[None]:
    """Listen during the block, if that is known to be safe. The node's transport takes over."""
    record = _record_path()
    with suppress(OSError, ValueError, InvalidConfigError):  # the node's start reports these
        if record.read_text() == application:
            reserve(_bind_address())
    try:
        yield
    except Exception:
        if has_reserved():  # the application may have changed, and now needs the port itself
            with suppress(OSError):
                record.unlink()
        raise
    finally:
        release_reserved()


def allow_early_port(application: str) -> None:
    """Record that this application has left it to the library to build its node."""
    if _bind_address():
        with suppress(OSError, ValueError):
            _record_path().write_text(application)


def _record_path() -> Path:
    host, folder = (read_variable(os.environ, name) for name in ("HOST", "FOLDER"))
    return Path(os.path.expanduser(folder or f"data/{host}"), "raft.app")


def _bind_address() -> str:
    """Return this member's address, or "". Unlike `read_server`, accept incomplete variables."""
    for member in split_list(read_variable(os.environ, "MEMBERS")):
        name, _, address = map(str.strip, member.partition("="))
        if name == read_variable(os.environ, "HOST"):
            return read_variable(os.environ, "RAFT_LISTEN") or address
    return ""
