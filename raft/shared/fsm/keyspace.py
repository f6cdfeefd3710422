"""The key-value store behind the shared primitives, and the commands that modify it.

Keys are grouped into namespaces, called `part` in the code. Each dict, lock, queue or rate limit
has a namespace. Expiry uses `LogClock`, so all servers expire a key at the same log entry.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections import defaultdict
from itertools import count, islice
from typing import Literal, NamedTuple

from raft.encoding.values import dump_value, load_value
from raft.shared.fsm.watches import HELD, DictChange, History
from raft.types import NO_TERM, Log

# Maximum nanoseconds that one entry can advance the log clock. While a timer is pending, the leader
# appends entries more often than this.
_LONGEST_STEP = 15 * 10**9
_OVERHEAD = 200  # estimated bytes of memory per key, in addition to its name and value
_FEW = 1000  # stale entries tolerated in the expiry heap before it is rebuilt


class LogClock(NamedTuple):
    """A clock derived from log timestamps: identical on all servers, and never fast.

    The clock advances by the difference between the timestamps of consecutive entries of one term.
    The first entry of a new term does not advance it, because the clocks of two leaders cannot be
    compared. A TTL on this clock can therefore expire late, but never early.
    """

    now: int = 0  # nanoseconds
    term: int = NO_TERM
    stamp: int = 0  # the leader's timestamp on the last applied entry

    def after(self, log: Log) -> LogClock:
        step = log.appended_at - self.stamp if log.term == self.term else 0
        return LogClock(self.now + min(max(step, 0), _LONGEST_STEP), log.term, log.appended_at)


class Item(NamedTuple):
    """The value and metadata stored under a key."""

    # Encoded by `raft.encoding.values`. Only counters and rate limits decode it on the server.
    value: bytes
    version: int
    due: int = 0  # log clock time at which the key or its lease expires; 0 means never
    owner: bytes = b""  # the lease holder: client session, a NUL byte, and the client's owner id
    tries: int = 0  # how many times the item has been leased


NOTHING = Item(b"", 0)

SetResult = tuple[Literal[True], int] | tuple[Literal[False], bytes, int, float | None]
"""`(True, new version)`, or `(False, value, version, remaining TTL)` of the conflicting key."""

AcquireResult = tuple[Literal[True], int, str, bytes, int] | tuple[Literal[False], int]
"""`(True, fencing token, key, value, tries)`, or `(False, current version)` if nothing is free."""


class Items:
    """All keys of the shared primitives, grouped by namespace, and their recent changes.

    Owned by the FSM thread. Other threads may only read the first element of `ends`.
    """

    def __init__(self, clock: LogClock, version: int) -> None:
        self.clock = clock
        self.version = version  # version of the last applied command; never decreases
        self.caller = b""  # client session that sent the command being applied
        self.parts: dict[str, dict[str, Item]] = {}
        self.bytes = 0
        self.history = History(version)
        # The remaining attributes are indexes, so that no command has to scan all keys.
        # Heap of (expiry time, tiebreaker, namespace, key). An entry is stale if the key's expiry
        # time has changed since the entry was pushed.
        self.ends: list[tuple[int, int, str, str]] = []
        self._most_ends = _FEW
        # Breaks ties in the expiry heap. Clients before 0.1.0 could send keys of types that cannot
        # be compared with each other.
        self._number = count()
        # The leased (namespace, key) pairs, indexed both by client session and by owner id.
        self.held: defaultdict[bytes, dict[tuple[str, str], None]] = defaultdict(dict)
        # For each queue, a heap of the keys that are not leased. It may contain stale entries.
        self.free: dict[str, list[str]] = {}
        # The sorted keys of each namespace that a client has listed on this server.
        self.names: dict[str, list[str]] = {}

    def expire_keys(self) -> None:
        """Expire each lock, queue lease and key whose deadline the log clock has reached.

        `Table.apply` calls this before and after every command, so all servers expire a key at the
        same log entry. In an idle cluster, `Table.wake` makes the leader append an entry for it.
        """
        while self.ends:
            due, _, part, key = self.ends[0]
            if self.find(part, key).due == due:
                if due > self.clock.now:
                    return
                self.release(part, key, "expired")
            heapq.heappop(self.ends)

    def find(self, part: str, key: str) -> Item:
        return self.parts.get(part, {}).get(key, NOTHING)

    def row(self, part: str, key: str, late: float = 0.0) -> tuple[bytes, int, float | None]:
        """Return a key's value, version, and remaining TTL in seconds (None if it has no TTL).

        The log clock stands still between writes, so queries pass the seconds since the last
        command as `late`. Commands must leave it at 0, because it differs between servers.
        """
        value, version, due, *_ = self.find(part, key)
        left = max(0.0, (due - self.clock.now) / 1e9 - late) if due else None
        return value, version, left

    def due(self, ttl: float | None) -> int:
        return 0 if ttl is None else self.clock.now + round(ttl * 1e9)

    def renew(self, part: str, key: str, value: bytes, due: int = 0) -> None:
        """Store a value under the current version, and make the key the newest in its namespace."""
        self.store(part, key, Item(value, self.version, due), "set", is_latest=True)

    def store(
        self, part: str, key: str, item: Item | None, why: str = "", *, is_latest: bool = False
    ) -> None:
        """Store `item` under a key, or delete the key if `item` is None, and update the indexes.

        If `why` is not empty, watchers are notified of the change with that reason. `is_latest`
        moves the key to the end of the eviction order.
        """
        # Compute the size before changing anything: it raises for the invalid keys that clients
        # before 0.1.0 could send.
        size = _size(part, key, item)
        items = self.parts.setdefault(part, {})
        old = items.get(key)
        self.bytes += size - _size(part, key, old)
        for owner in _owners(old):
            del self.held[owner][part, key]
            if not self.held[owner]:
                del self.held[owner]
        if item is None or is_latest:
            items.pop(key, None)
        if item is not None:
            items[key] = item
            for owner in _owners(item):
                self.held[owner][part, key] = None
            if item.due:
                self._expect(item.due, part, key)
        if part in self.names and type(key) is str and (old is None) is not (item is None):
            names = self.names[part]
            if old is None:
                insort(names, key)
            else:
                del names[bisect_left(names, key)]
        if not items:
            for index in (self.parts, self.free, self.names):
                index.pop(part, None)
        if why:
            self.history.note(part, DictChange(key, item and item.value, self.version, why))

    def _expect(self, due: int, part: str, key: str) -> None:
        heapq.heappush(self.ends, (due, next(self._number), part, key))
        if len(self.ends) > self._most_ends:  # rebuild the heap without its stale entries
            live = {(p, key): due for due, _, p, key in self.ends if self.find(p, key).due == due}
            ends = [(due, next(self._number), *at) for at, due in live.items()]
            heapq.heapify(ends)
            self.ends = ends  # swap atomically, because other threads read the first entry
            self._most_ends = 2 * len(live) + _FEW

    def release(self, part: str, key: str, why: str = "deleted") -> None:
        """Release or expire a key: a leased item returns to its queue, any other key is deleted."""
        found = self.find(part, key)
        if found.owner and found.value:
            self.store(part, key, found._replace(due=0, owner=b""), "set")
            if part in self.free:
                heapq.heappush(self.free[part], key)
        else:
            self.store(part, key, None, why)

    # ---- commands (each is atomic; the records are in `raft.shared.fsm.commands`) ----

    def set_keys(
        self,
        part: str,
        values: dict[str, bytes],
        ttl: float | None,
        version: int | None,
        most: int | None,
        share: int,
    ) -> SetResult:
        """Set all keys, or none if `version` is given and any key has a different version.

        An absent key has version 0. If the namespace then holds more than `most` keys, evict the
        least recently set keys, at least `share` of them.
        """
        for key in values:
            if version is not None and self.find(part, key).version != version:
                return False, *self.row(part, key)
        for key, value in values.items():
            self.renew(part, key, value, self.due(ttl))
        there = self.parts.get(part, {})
        if most is not None and len(there) > most:
            self.delete_keys(part, list(islice(there, max(len(there) - most, share))), None)
        return True, self.version

    def delete_keys(self, part: str, keys: list[str] | None, version: int | None) -> int:
        """Delete `keys`, or the whole namespace if None, and return the number of keys deleted.

        If `version` is given, only keys with that version are deleted.
        """
        there, count = self.parts.get(part, {}), 0
        for key in list(there) if keys is None else keys:
            if key in there and version in (None, there[key].version):
                self.store(part, key, None, "deleted")
                count += 1
        return count

    def set_ttl(self, part: str, key: str, version: int | None, ttl: float | None) -> bool:
        """Set a key's TTL. Return False if the key is absent or `version` does not match."""
        found = self.find(part, key)
        if found is NOTHING or version not in (None, found.version):
            return False
        self.store(part, key, found._replace(due=self.due(ttl)))
        return True

    def increment(
        self, part: str, key: str, amount: int, ttl: float | None, must_exist: bool
    ) -> int | None:
        """Add `amount` to a counter and return the new value. An existing key keeps its TTL.

        A missing counter starts at 0, unless `must_exist` is set, in which case None is returned.
        """
        found = self.find(part, key)
        if found is NOTHING:
            if must_exist:
                return None
            found = Item(dump_value(0), 0, self.due(ttl))
        number = int(load_value(found.value) + amount)
        self.renew(part, key, dump_value(number), found.due)
        return number

    def acquire_lease(self, part: str, owner: bytes, ttl: float | None, most: int) -> AcquireResult:
        """Lease one of a lock's `most` slots to `owner`, or the next queue item if `most` is 0.

        The key stays in its namespace while it is leased. Its new version is the owner's fencing
        token.
        """
        for key in map(str, range(most)) if most else self._next_free(part):
            found = self.find(part, key)
            if not found.owner:
                owner, tries = self.caller + b"\0" + owner, found.tries + 1
                self.store(part, key, Item(found.value, self.version, self.due(ttl), owner, tries))
                if not most:
                    heapq.heappop(self.free[part])
                return True, self.version, key, found.value, tries
        return False, self.version

    def names_in(self, part: str) -> list[str]:
        """Return the sorted keys of a namespace. The first call builds an index for later calls."""
        there = self.parts.get(part, {})
        if there and part not in self.names:
            self.names[part] = sorted([key for key in there if type(key) is str])
        return self.names.get(part, [])

    def _next_free(self, part: str) -> list[str]:
        """Return a list with the key of the queue's oldest unleased item, or an empty list."""
        there = self.parts.get(part)
        if there is None:
            return []
        # Queue keys are inserted in ascending order, so the list is already a valid heap.
        if part not in self.free:
            self.free[part] = [key for key, item in there.items() if not item.owner]
        free = self.free[part]
        while free and (free[0] not in there or there[free[0]].owner):
            heapq.heappop(free)
        return free[:1]

    def release_leases(self, owner: bytes, part: str | None) -> None:
        """Release an owner's leases in namespace `part`, or in all namespaces if it is None."""
        for at in list(self.held.get(owner, ())):
            if at[0] == part or (not part and at[0].startswith(HELD)):
                self.release(*at)

    def raise_version(self, token: int) -> None:
        """Raise the version above a fencing token that was issued before a backup was restored."""
        if type(token) is not int or token >= 1 << 62:
            raise ValueError(f"{token!r:.100} is not a token")
        self.version = max(self.version, token + 1)

    def advance_clock(self, passed: int, stamp: int) -> None:
        """Advance the log clock by `passed` nanoseconds that a test has skipped with freezegun."""
        if type(passed) is not int or type(stamp) is not int or not 0 <= passed < 1 << 63:
            raise ValueError("the arguments are not those of this command")
        self.clock = LogClock(self.clock.now + passed, self.clock.term, stamp)

    def enqueue(self, part: str, value: bytes) -> int:
        """Append an item to a queue and return its sequence number."""
        key = f"{self.version:020d}"
        self.renew(part, key, value)
        if part in self.free:
            heapq.heappush(self.free[part], key)
        return self.version

    def hit_moving_window(
        self, part: str, key: str, most: int, window: float, amount: int
    ) -> float:
        """Record `amount` hits against a limit of `most` hits per `window` seconds.

        Return 0.0 if the hits are allowed. Otherwise record nothing, and return the seconds to
        wait. The key stores the timestamp of every hit, and expires one window after the last hit.
        """
        now, length = self.clock.now, round(window * 1e9)
        found = self.find(part, key)
        times = [at for at in (load_value(found.value) if found.value else []) if at > now - length]
        if len(times) + amount > most:
            first = times[len(times) + amount - most - 1] if amount <= most else now
            return float((first + length - now) / 1e9)
        self.renew(part, key, dump_value(times + [now] * amount), now + length)
        return 0.0

    def hit_sliding_window(
        self, part: str, key: str, most: int, window: float, amount: int
    ) -> bool:
        """Record hits against an approximate rate limit, and return True if they are allowed.

        The key stores the counts of the previous and the current window, and the start of the
        current window. The previous count is weighted by how much the sliding window still overlaps
        it. The key expires two windows after the current one started.
        """
        now, length = self.clock.now, round(window * 1e9)
        found = self.find(part, key)
        before, count, since = load_value(found.value) if found.value else (0, 0, now)
        if now - since >= length:
            before, count, since = count, 0, since + length
        if before * (length - (now - since)) // length + count + amount > most:
            return False
        self.renew(part, key, dump_value((before, count + amount, since)), since + 2 * length)
        return True


def _owners(item: Item | None) -> set[bytes]:
    """Return the client session and the owner id that hold an item's lease, if it is leased."""
    if item is None or not item.owner:
        return set()
    client, _, owner = item.owner.partition(b"\0")
    return {client, owner}


def _size(part: str, key: str, item: Item | None) -> int:
    if item is None:
        return 0
    return _OVERHEAD + len(part) + len(key) + len(item.value) + len(item.owner)
