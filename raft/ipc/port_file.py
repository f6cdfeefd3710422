"""The stand-in for a Unix socket on Windows, where Python has none.

The endpoint listens on a loopback port, which every user of the machine can reach. In the place of
the socket is a file with that port and a secret, which only the node's user can read. Both sides
prove that they know the secret. The file is locked for as long as the port is open.
"""

import errno
import os
import re
import socket
from contextlib import ExitStack

from raft.errors import InvalidConfigError
from raft.transport.dialing import AddressInfo
from raft.util import system
from raft.util.files import open_file

SECRET = os.urandom(32).hex().encode()
"""The secret of this process's endpoints."""

_HOST = "127.0.0.1"
_CONTENT = re.compile(rb"raft endpoint (\d{1,5}) ([0-9a-f]{64})\n")
_MAX_BYTES = 128


class _Listener(socket.socket):
    """A listening socket that keeps its file open, and so locked."""

    file: int | None = None

    def close(self) -> None:
        file, self.file = self.file, None
        if file is not None:
            os.close(file)
        super().close()


def listen(path: str, backlog: int) -> socket.socket:
    """Listen on a free port, and create its file. Raise `InvalidConfigError` if that is in use."""
    if os.path.lexists(path):
        _remove_stale_file(path)
    with ExitStack() as on_error:
        listening = on_error.enter_context(_Listener())
        listening.bind((_HOST, 0))
        listening.listen(backlog)
        listening.file = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        system.lock_file(listening.file)
        os.write(listening.file, b"raft endpoint %d %b\n" % (listening.getsockname()[1], SECRET))
        on_error.pop_all()
    return listening


def read(path: str) -> tuple[AddressInfo, bytes]:
    """Return the address and the secret of the endpoint at `path`, or raise `OSError`."""
    with open(open_file(path), "rb") as file:
        found = _CONTENT.fullmatch(file.read(_MAX_BYTES))
    if found is None:  # the node may be about to write it
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
    return (socket.AF_INET, socket.SOCK_STREAM, 0, "", (_HOST, int(found[1]))), found[2]


def _remove_stale_file(path: str) -> None:
    with open(open_file(path), "rb") as file:
        content = file.read(_MAX_BYTES).strip(b"\0")  # a power loss may leave zeros, or nothing
        if content and not _CONTENT.fullmatch(content):
            raise InvalidConfigError(f"{path} exists and is not a socket: choose another path")
        try:
            system.lock_file(file.fileno())
        except BlockingIOError:
            raise InvalidConfigError(
                f"{path} is in use: another process is already listening on this socket"
            ) from None
    # A deleted file may keep its name for as long as a client is reading it.
    os.rename(path, stale := f"{path}.{os.urandom(8).hex()}.tmp")
    os.unlink(stale)
