"""Snapshot contents and marks, for tests of uncommitted restores."""

from raft.testing.fsm import RecordedSnapshot
from raft.testing.script import entries


def content(*indexes):
    pieces = []

    class Sink:
        write = pieces.append

    RecordedSnapshot([log for log in entries(2, terms=(1,) * 20) if log.index in indexes]).persist(
        Sink()
    )
    return b"".join(pieces)


BY_HAND, COMMITTED = content(2), content(2, 3, 4)


def marks(node):
    return [meta.unsettled for meta in node.snapshots.list()]
