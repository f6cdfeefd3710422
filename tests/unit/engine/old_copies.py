"""Helpers for tests of a server that starts on an old copy of its disk."""

from raft.consensus.disk_loss.incarnations import EPOCHS_KEY
from raft.messages import AppendEntriesRequest, IncarnationRecord
from raft.testing.script import ScriptedNode, entries, header


def node_with_a_run():
    node = ScriptedNode(log=entries(2, terms=(1, 1)))
    begin_run(node)
    return node


def begin_run(node, term=None):
    """Return the run that a node begins with a leader of another term."""
    node.core.epochs.advance_if_due(term or node.core.epochs.latest() + 1, 0)
    node.runtime.run()
    return node.core.epochs.latest()


def copy_and_later_run():
    """Return a node over an older copy, and the note on it that others have."""
    node = node_with_a_run()
    copied = node.store.get(EPOCHS_KEY)
    note = note_on(node, begin_run(node))
    node.store.set(EPOCHS_KEY, copied)
    return node.restarted(), note


def note_on(node, run, has=0):
    return IncarnationRecord("n1", node.core.header.incarnation, 1, run, has)


def probe(note, leader="n2"):
    return AppendEntriesRequest(header(leader), 1, 3, 1, records=(note,))
