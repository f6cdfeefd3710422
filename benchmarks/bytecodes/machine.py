"""The nodes' state machine, which does almost nothing, so that the count is the library's."""

from typing import BinaryIO

from raft import Log


class Tally:
    """Counts the commands."""

    def __init__(self) -> None:
        self._writes = 0

    def apply(self, log: Log) -> None:
        self._writes += 1

    def query(self, question: bytes) -> int:
        return self._writes

    def snapshot(self) -> bytes:
        return b"%d" % self._writes

    def restore(self, reader: BinaryIO) -> None:
        self._writes = int(reader.read())
