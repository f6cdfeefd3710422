"""Tells a store that follows the contract of hashicorp/raft what else this library needs."""

import inspect
from collections.abc import Iterator

from raft.errors import IncompatibleLogStoreError
from raft.interfaces import LogStore, RangeLogStore, SnapshotStore, WithStoreBelow
from raft.types import LogType


def check_stored_entries(store: LogStore, first: int, last: int) -> None:
    """Raise if neither of two entries comes back whole, which would later look like corruption."""
    below: object = store
    while isinstance(below, WithStoreBelow):
        below = below.store_below()
    if isinstance(below, RangeLogStore):
        return  # written for this library, so a missing checksum marks a damaged entry
    name = f"{type(below).__name__}.get_log"
    if not any(isinstance(store.get_log(index).type, LogType) for index in (last, first)):
        raise IncompatibleLogStoreError(f"{name} must convert Log.type with LogType(number)")
    if not any(store.get_log(index).checksum for index in (last, first)):
        raise IncompatibleLogStoreError(
            f"{name} returns entries without Log.checksum, which Go's Log does not have. Store that"
            " field too, or return log.sealed() if the store detects corruption by itself"
        )


def snapshot_store_warnings(store: SnapshotStore) -> Iterator[str]:
    """Yield what would fail later. A node that never takes a snapshot can still run."""
    name = type(store).__name__
    try:
        inspect.signature(store.create).bind(*range(5), unsettled=False)
    except ValueError:
        pass  # a function in C may have no signature
    except (AttributeError, TypeError):
        yield (
            f"every snapshot will fail, because {name} lacks create(version, index, term,"
            " configuration, configuration_index, *, unsettled=False): see raft.SnapshotStore"
        )
    if missing := " and ".join(each for each in ("settle", "remove") if not hasattr(store, each)):
        yield f"a restore will fail, because {name} lacks {missing}: see raft.SnapshotStore"
