"""Tells a store that follows the contract of hashicorp/raft what else this library needs."""

from collections.abc import Iterator, Sequence

from raft.errors import IncompatibleLogStoreError
from raft.interfaces import LogStore, RangeLogStore, SnapshotStore, WithStoreBelow
from raft.logs import get_logger
from raft.types import Log, LogType
from raft.util.signatures import signature_of

_log = get_logger("raft.engine.log.ported_stores")  # users may filter by this name


class EntryCheck:
    """Finds the fields that a log store drops, which would later look like corruption."""

    def __init__(self, store: LogStore) -> None:
        below: object = store
        while isinstance(below, WithStoreBelow):
            below = below.store_below()
        self._store, self._name = store, type(below).__name__
        # A store with `get_range` was written for this library, and may mark damage by a checksum
        # of 0.
        self._is_ported = not isinstance(below, RangeLogStore)
        self._unseen = ["appended_at", "extensions"] if self._is_ported else []

    def require_readable(self, *indexes: int) -> None:
        """Raise if the node could use none of these stored entries."""
        if not self._is_ported:
            return
        if not any(isinstance(self._store.get_log(index).type, LogType) for index in indexes):
            raise IncompatibleLogStoreError(
                f"{self._name}.get_log must convert Log.type with LogType(number)"
            )
        if not any(self._store.get_log(index).checksum for index in indexes):
            raise IncompatibleLogStoreError(
                f"{self._name}.get_log returns entries without Log.checksum, which Go's Log does"
                f" not have. Store all of {', '.join(Log._fields)}. If the store detects corruption"
                " by itself, it may omit the checksum and return log.sealed()"
            )

    def compare(self, written: Sequence[Log]) -> None:
        """Read back the first entry that uses each optional field, and log a difference."""
        for field in self._unseen:
            if log := next((each for each in written if getattr(each, field)), None):
                self._unseen = [each for each in self._unseen if each != field]
                if getattr(self._store.get_log(log.index), field) != getattr(log, field):
                    _log.error(
                        "%s does not keep Log.%s exactly. Store it, or a restart will find corrupt"
                        " entries or replay them differently",
                        self._name,
                        field,
                    )


def snapshot_store_warnings(store: SnapshotStore) -> Iterator[str]:
    """Yield what would fail later. A node that never takes a snapshot can still run."""
    name = type(store).__name__
    try:
        signature_of(store.create).bind(*range(5), unsettled=False)
    except ValueError:
        pass  # a function in C may have no signature
    except AttributeError, TypeError:
        yield (
            f"every snapshot will fail, because {name} lacks create(version, index, term,"
            " configuration, configuration_index, *, unsettled=False): see raft.SnapshotStore"
        )
    if missing := " and ".join(each for each in ("settle", "remove") if not hasattr(store, each)):
        yield f"a restore may fail, because {name} lacks {missing}: see raft.SnapshotStore"
