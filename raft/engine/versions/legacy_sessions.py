"""Remembers with which wrapper a data directory has applied the sessions of earlier releases.

A legacy entry (docs/formats.md) states no session limit, so each server applies that of its wrapper
(see `raft.sessions`). The record kept here never decides a command. It only lets a server halt
instead of replaying such an entry differently than before.

A server with the other wrapper halts if such an entry opens a 65th session before `raft.shared` is
in use. The leader adds its record to each limit, so that a server that began empty halts too,
though only afterwards.
"""

from contextlib import suppress

from raft.consensus.disk_loss.commit_history import COMMIT_RECORD_KEY
from raft.consensus.state import read_value
from raft.errors import RaftError
from raft.interfaces import SnapshotStore, StableStore, WithLostEntries
from raft.sessions import EXACTLY_ONCE_LIMIT, ExactlyOnce
from raft.types import EntryID

LEGACY_LIMIT_KEY = b"LegacySessionLimit"
FEATURE_RECORDS_KEY = b"Features"  # written by 0.2.0 to 0.9.0


def load_legacy_limit(
    sessions: ExactlyOnce | None, stable: StableStore, snapshots: SnapshotStore, last: EntryID
) -> None:
    """Tell `sessions` which limit this directory had, and record it at the first start.

    Call this before the log is replayed. `last` is the log's last entry.
    """
    if sessions is None:
        return
    limit = read_legacy_limit(stable, snapshots)
    if not read_value(stable, LEGACY_LIMIT_KEY, bytes, b""):
        is_new = last.index <= 1  # entry 1 is the bootstrap configuration
        # Without evidence, assume that the upgrade has kept the wrapper.
        limit = 0 if is_new else limit or sessions._max_sessions
        with suppress(RaftError, OSError):  # a node must start on a full disk, too
            stable.set(LEGACY_LIMIT_KEY, b"%d" % limit)
    sessions._legacy_limit = limit


def read_legacy_limit(stable: StableStore, snapshots: SnapshotStore) -> int:
    """Return the limit that this directory has applied to legacy entries, or 0 if it is unknown."""
    recorded = read_value(stable, LEGACY_LIMIT_KEY, int, None)
    if recorded is not None:
        return recorded
    return EXACTLY_ONCE_LIMIT if _ran_0_2_0_without_shared(stable, snapshots) else 0


def _ran_0_2_0_without_shared(stable: StableStore, snapshots: SnapshotStore) -> bool:
    """That version keeps a commit record, but feature records only with `raft.shared`."""
    if isinstance(snapshots, WithLostEntries):
        commit_record = snapshots.read_commit_record()
    else:
        commit_record = read_value(stable, COMMIT_RECORD_KEY, bytes, b"")
    return bool(commit_record) and not read_value(stable, FEATURE_RECORDS_KEY, bytes, b"")
