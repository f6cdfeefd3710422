"""Helpers for tests of a server whose committed entries a leader contradicts."""

import io
import json

from raft.consensus.follower import Follower
from raft.messages import AppendEntriesRequest, InstallSnapshotRequest, TermRange
from raft.testing.determinism import persisted
from raft.testing.fsm import RecordedSnapshot
from raft.testing.script import Asked, ScriptedNode, entries, header, servers

CONTENT = persisted(RecordedSnapshot(entries(2, terms=(1, 1))))


FORKED = (TermRange(1, 1, 3), TermRange(2, 4, 9))


def append(term, prev, logs=(), commit=0, ranges=()):
    """Return a request of n2. `prev` is the index and the term of the preceding entry."""
    return AppendEntriesRequest(header("n2"), term, *prev, tuple(logs), commit, (), ranges)


def overwrite(node):
    """Send the entry with which a leader of term 2 replaces entry 4."""
    return node.ask(append(2, (3, 1), entries(4, terms=(2,))))


def install(node, last, ranges=()):
    members = servers("n1", "n2", "n3")
    request = InstallSnapshotRequest(
        header("n2"), last.term, last.index, last.term, members, 1, len(CONTENT), term_ranges=ranges
    )
    asked = Asked(request, io.BytesIO(CONTENT))
    node.play(Follower, asked)
    return asked


def old_leader(snapshots=None):
    """Return a node with entries 1 to 6 of term 1, which has applied them up to entry 5."""
    node = ScriptedNode(log=entries(2, terms=[1] * 5), snapshots=snapshots)
    node.ask(append(1, (6, 1), commit=5))
    return node


def saved(folder):
    """Return the index and the status of each entry in the only file of lost entries."""
    (path,) = folder.glob("lost-entries*")
    return [(e["index"], e["status"]) for e in map(json.loads, path.read_text().splitlines())]
