"""A process-wide registry that prevents two nodes from using the same store object.

Two nodes that share a store, or a recovery that runs alongside a node, would delete acknowledged
entries. `SQLiteStore` locks its file against other processes; this registry covers a single
process.
"""

import os
import weakref
from typing import Any

from raft.errors import StoreLockedError
from raft.interfaces import WithStoreBelow

# Claims by `id(store)`. Each dict operation is atomic, so no lock is needed.
_claims: dict[int, StoreClaim] = {}


class StoreClaim:
    """A node's exclusive claim on its store objects.

    The claim on a store lasts until `release` is called or the store is garbage collected. The
    constructor raises `StoreLockedError` if another node has claimed one of the stores.
    """

    def __init__(self, owner: str, *stores: object) -> None:
        self.owner = owner
        self._pid = os.getpid()
        self._stores: dict[int, weakref.ref[Any]] = {}
        self.add(*stores)

    def add(self, *stores: object) -> None:
        """Claim these stores, or release all and raise as the constructor does."""
        # Remove stale claims. Iterate over a copy of the keys: that copy is made atomically, so
        # other threads may change the dict meanwhile.
        for key in list(_claims):
            claim = _claims.get(key)
            if claim is not None and claim.is_stale(key):
                _claims.pop(key, None)
        try:
            for store in map(_unwrap_store, stores):
                self._claim_store(store)
        except BaseException:
            self.release()
            raise

    def _claim_store(self, store: object) -> None:
        key = id(store)
        try:
            ref = weakref.ref(store)
        except TypeError:
            # Without a weak reference, the registry could not detect that the id was reused by
            # another object. Leave the store unclaimed.
            return
        if key not in self._stores:
            self._stores[key] = ref
            other = _claims.setdefault(key, self)
            if other is not self:
                del self._stores[key]
                raise StoreLockedError(
                    f"the store {store!r} belongs to node {other.owner}, which is still running:"
                    " shut that node down first, or give each node its own stores"
                )

    def is_stale(self, key: int) -> bool:
        """Return True if the store was garbage collected, or the claim predates a fork."""
        ref = self._stores.get(key)
        return ref is None or ref() is None or self._pid != os.getpid()

    def release(self) -> None:
        """Release all claimed stores. Safe to call more than once."""
        for key in list(self._stores):
            if _claims.get(key) is self:
                del _claims[key]
        self._stores.clear()


def _unwrap_store(store: object) -> object:
    while isinstance(store, WithStoreBelow):
        store = store.store_below()
    return store
