"""States on their way between a node and the file of a client: `raft backup` and `raft restore`.

Bytes cross the socket, not paths: the node may see other files, or be on another host. The client
has the file, and all of it is checked before it counts.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from typing import Any, cast

from raft.backup import Place, open_backup, open_state, write_backup
from raft.errors import LogNotFoundError, NotAppliedError, RaftError, SnapshotError
from raft.ipc.node_internals import inside
from raft.messages import SnapshotReader
from raft.node import Raft
from raft.runtime import THREADS
from raft.snapshots import FileSnapshotStore
from raft.snapshots.metadata import decode_metadata, encode_metadata, with_checksum
from raft.types import LogType, RaftState, SnapshotMeta

_PIECE = 56 * 1024  # bytes; more would not fit into a message between servers
_FEW = 1000  # entries that a new cluster may have without any command
_MOST_COPIES = 16  # of a node at a time; each takes a file
_MOST_READ = 1 << 20  # bytes in an answer
# Seconds after which a copy that nobody uses is dropped. As a rule it ends with its connection, but
# the leader does not hear of that if the client's node dies.
_LONGEST_PAUSE = 600.0
_UNKNOWN = "the node knows nothing of this copy any more: begin again"

Ask = Callable[..., Any]


def _pack(meta: SnapshotMeta) -> bytes:
    return encode_metadata(meta, int(meta.checksum, 16) if meta.checksum else None)


def _unpack(data: bytes) -> SnapshotMeta:
    meta, crc = decode_metadata(data)
    return meta if crc is None else with_checksum(meta, crc)


# ---- the node ----


@dataclass(slots=True)
class _Copy:
    meta: SnapshotMeta
    content: Any  # a reader, or a file that is being filled
    used_at: float


class Copies:
    """Those of one node. Each method is called on a thread of its own, for a client that waits."""

    def __init__(self, node: Raft) -> None:
        self._node = node
        self._copies: dict[bytes, _Copy] = {}
        self._places = threading.Semaphore(_MOST_COPIES)  # never waited for

    def methods(self) -> dict[str, Callable[..., Any]]:
        """Return what clients may ask for."""
        return {
            "open_state": self.open_state,
            "describe_state": self.describe_state,
            "read_state": self.read_state,
            "begin_restore": self.begin_restore,
            "write_restore": self.write_restore,
            "restore": self.restore,
            "drop_copy": self.drop_copy,
        }

    def close(self) -> None:
        """Drop all copies."""
        for number in list(self._copies):
            self._drop(number)

    def _add(self, begin: Callable[[], tuple[SnapshotMeta, object]]) -> tuple[bytes, SnapshotMeta]:
        """Begin a copy if there is room for one more; return its number, and what it covers."""
        for number, copy in list(self._copies.items()):
            if THREADS.monotonic() - copy.used_at > _LONGEST_PAUSE:
                self._drop(number)
        if not self._places.acquire(blocking=False):
            raise NotAppliedError(
                f"{_MOST_COPIES} backups and restores are under way at this node: try again when"
                " one has ended, or end the programs that have begun them"
            )
        try:
            meta, content = begin()
        except BaseException:
            self._places.release()
            raise
        number = os.urandom(16)
        self._copies[number] = _Copy(meta, content, THREADS.monotonic())
        return number, meta

    def _drop(self, number: bytes) -> None:
        copy = self._copies.pop(number, None)
        if copy is not None:
            self._end(copy)

    def _end(self, copy: _Copy) -> None:
        self._places.release()
        with suppress(OSError):  # a full disk refuses the last bytes, which nobody needs
            copy.content.close()

    def _find(self, number: bytes) -> _Copy:
        copy = self._copies.get(number)
        if copy is None:
            raise SnapshotError(_UNKNOWN)
        copy.used_at = THREADS.monotonic()
        return copy

    def open_state(self) -> list[bytes]:
        """Take a snapshot; return a number to read it by, and what it covers."""
        number, meta = self._add(lambda: open_state(self._node))
        return [number, _pack(meta)]

    def describe_state(self) -> bytes:
        """Return what the state covers; nothing in a new cluster, without any command."""
        logs, last = inside(self._node).log_store, self._node.last_index()
        try:
            first = (logs.get_log(index).type for index in range(1, min(last, _FEW) + 1))
            if LogType.COMMAND not in first and last <= _FEW:
                return b""
        except LogNotFoundError:
            pass  # a snapshot has the beginning
        meta, reader = open_state(self._node)
        reader.close()
        return _pack(meta)

    def read_state(self, number: bytes, size: int) -> bytes:
        """Return the next bytes; none at the end, or for a size of 0, which ends it earlier."""
        size = size if 0 <= size <= _MOST_READ else _MOST_READ
        data = cast(bytes, self._find(number).content.read(size)) if size else b""
        if not data:
            self._drop(number)
        return data

    def begin_restore(self, packed: bytes) -> bytes:
        """Make room for a backup; return a number to send it by."""
        self._check_leads()
        meta, store = _unpack(packed), inside(self._node).snapshots
        if isinstance(store, FileSnapshotStore):
            return self._add(lambda: (meta, store.scratch(meta.size)))[0]
        return self._add(lambda: (meta, BytesIO()))[0]

    def write_restore(self, number: bytes, offset: int, data: bytes) -> None:
        """Take bytes of it; the same may come twice."""
        if number not in self._copies:
            self._check_leads()
        copy = self._find(number)
        file, size = copy.content, copy.meta.size
        there = file.seek(0, os.SEEK_END)
        if not 0 <= offset <= min(there, size - len(data)):
            raise SnapshotError(
                f"the backup has {size:,} bytes, of which {there:,} have come: {len(data):,} more"
                f" at {offset:,} do not fit. Begin again with a file that does not change"
            )
        file.seek(offset)
        file.write(data)

    def restore(self, number: bytes) -> int:
        """Put it in the place of the state of all servers, once it is here and whole."""
        if number not in self._copies:
            self._check_leads()
        copy = self._copies.pop(number, None)  # so that nobody drops it under the restore
        if copy is None:
            raise SnapshotError(_UNKNOWN)
        try:
            copy.content.seek(0)
            self._node.restore(copy.meta, copy.content)
        finally:
            self._end(copy)
        return copy.meta.index

    def drop_copy(self, number: bytes) -> None:
        """End a copy early, here or at the leader."""
        if number not in self._copies:
            self._check_leads()
        self._drop(number)

    def _check_leads(self) -> None:
        """Raise `NotLeaderError` where another server leads: it is asked then."""
        if self._node.state() is not RaftState.LEADER:
            raise inside(self._node).not_leader()


class BegunCopies:
    """The copies that one connection has begun, here or at the leader: they end with it."""

    def __init__(self, run: Callable[[str, Sequence[Any]], Any]) -> None:
        self._run = run
        self.numbers: set[bytes] = set()

    def run(self, method: str, arguments: Sequence[Any]) -> Any:
        """Do what the client asks for, and note which copy begins or ends by that; any thread."""
        if method in ("restore", "drop_copy"):
            self.numbers.discard(arguments[0])  # first: a restore goes on without its client
        answer = self._run(method, arguments)
        if method == "open_state":
            self.numbers.add(answer[0])
        elif method == "begin_restore":
            self.numbers.add(answer)
        elif method == "read_state" and not answer:
            self.numbers.discard(arguments[0])
        return answer

    def drop(self) -> None:
        """End them all; this may wait for the leader."""
        for number in list(self.numbers):
            with suppress(RaftError, TimeoutError):  # then `_LONGEST_PAUSE` ends it
                self.run("drop_copy", [number])


# ---- the client ----


class _Reader:
    """The content of a state that a node has opened."""

    def __init__(self, ask: Ask, number: bytes) -> None:
        self._ask = ask
        self._number = number

    def read(self, size: int = -1, /) -> bytes:
        """Return some of the next bytes, none at the end."""
        return cast(bytes, self._ask("read_state", self._number, size if size > 0 else _PIECE))

    def close(self) -> None:
        """Let the node close it, if it has not come to the end."""
        with suppress(RaftError):
            self._ask("read_state", self._number, 0)


def fetch_state(ask: Ask, path: Place) -> int:
    """Write the state of a node to a backup file; return the index of its last entry."""
    number, packed = ask("open_state")
    reader: SnapshotReader = _Reader(ask, number)
    try:
        return write_backup(_unpack(packed), reader, path).index
    finally:
        reader.close()


def send_state(ask: Ask, path: Place) -> int:
    """Replace the state of all servers by a backup file; return the index of its last entry."""
    with open_backup(path) as (meta, reader):
        number, offset = ask("begin_restore", _pack(meta)), 0
        try:
            while data := reader.read(_PIECE):
                ask("write_restore", number, offset, data)
                offset += len(data)
        except Exception:
            with suppress(RaftError, TimeoutError):  # earlier releases do not offer it
                ask("drop_copy", number)
            raise
        return cast(int, ask("restore", number))


def describe_state(ask: Ask) -> SnapshotMeta | None:
    """Return what the state of a node covers, None for that of a new cluster."""
    packed = ask("describe_state")
    return _unpack(packed) if packed else None
