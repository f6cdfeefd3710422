"""What the shared parts hold, and the commands that change it."""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections import defaultdict
from itertools import count, islice
from typing import Literal, NamedTuple

from raft.encoding.values import dump_value, load_value
from raft.shared.fsm.watches import HELD, DictChange, History
from raft.types import NO_TERM, Log

_LONGEST_STEP = 15 * 10**9  # nanoseconds from one entry to the next; the leader adds one earlier
_OVERHEAD = 200  # bytes that a key takes beside its text and value, about
_FEW = 1000  # ends that are not worth looking through


class LogClock(NamedTuple):
    """Time as the log tells it: the same on all servers, and never ahead of real time.

    It goes on by the time between two entries of one leader, whatever its clock shows. The first
    entry of another term adds nothing, because the clocks of two machines cannot be compared. So
    what ends by this clock ends late, but never early.
    """

    now: int = 0  # nanoseconds
    term: int = NO_TERM
    stamp: int = 0  # of the latest entry

    def after(self, log: Log) -> LogClock:
        step = log.appended_at - self.stamp if log.term == self.term else 0
        return LogClock(self.now + min(max(step, 0), _LONGEST_STEP), log.term, log.appended_at)


class Item(NamedTuple):
    """What a key has."""

    value: bytes  # as `raft.encoding.values` encodes it; only commands that count look into it
    version: int
    due: int = 0  # when it ends by the log's clock, or the time of its owner; 0 for never
    owner: bytes = b""  # the session of a client, a NUL, and what that client calls the owner
    tries: int = 0  # how often it was taken


NOTHING = Item(b"", 0)

SetResult = tuple[Literal[True], int] | tuple[Literal[False], bytes, int, float | None]
"""True and the new version; or False and the conflicting key's value, version and remaining TTL."""

AcquireResult = tuple[Literal[True], int, str, bytes, int] | tuple[Literal[False], int]
"""True and the fencing token, key, value and number of tries; or False and the current version."""


class Items:
    """Keys in parts, and what has changed of late. FSM thread only, but to look at `ends`."""

    def __init__(self, clock: LogClock, version: int) -> None:
        self.clock = clock
        self.version = version  # of the latest command; it only rises
        self.caller = b""  # the session that the command comes from
        self.parts: dict[str, dict[str, Item]] = {}
        self.bytes = 0
        self.history = History(version)
        # What follows is made of the parts, so that no command has to look through them.
        self.ends: list[tuple[int, int, str, str]] = []  # a heap; some have another end by now
        self._most_ends = _FEW
        self._number = count()  # keys of early clients cannot be compared: in a heap this is first
        self.held: defaultdict[bytes, dict[tuple[str, str], None]] = defaultdict(dict)  # by owner
        self.free: dict[str, list[str]] = {}  # a heap of items that nobody has, some of the past
        self.names: dict[str, list[str]] = {}  # in order, for parts that this server has listed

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
        """Return what is told of a key: value, version, seconds left.

        The log's clock is `late` while nobody writes. Commands must not look at that.
        """
        value, version, due, *_ = self.find(part, key)
        left = max(0.0, (due - self.clock.now) / 1e9 - late) if due else None
        return value, version, left

    def due(self, ttl: float | None) -> int:
        return 0 if ttl is None else self.clock.now + round(ttl * 1e9)

    def renew(self, part: str, key: str, value: bytes, due: int = 0) -> None:
        """Give a key another value, and so another version, as the latest of its part."""
        self.store(part, key, Item(value, self.version, due), "set", is_latest=True)

    def store(
        self, part: str, key: str, item: Item | None, why: str = "", *, is_latest: bool = False
    ) -> None:
        """Have a key, or none, in place of what it was; tell of it if there is a reason."""
        size = _size(part, key, item)  # first: it raises for what early clients send, and no key is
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
        if len(self.ends) > self._most_ends:  # most are of keys that live on, with other ends
            live = {(p, key): due for due, _, p, key in self.ends if self.find(p, key).due == due}
            ends = [(due, next(self._number), *at) for at, due in live.items()]
            heapq.heapify(ends)
            self.ends = ends  # at once: other threads look at the first
            self._most_ends = 2 * len(live) + _FEW

    def release(self, part: str, key: str, why: str = "deleted") -> None:
        """End the time of a key: an item of a queue is for others then, and all else is gone."""
        found = self.find(part, key)
        if found.owner and found.value:
            self.store(part, key, found._replace(due=0, owner=b""), "set")
            if part in self.free:
                heapq.heappush(self.free[part], key)
        else:
            self.store(part, key, None, why)

    # ---- the commands of `raft.shared.fsm.commands`; each is done whole, or not at all ----

    def set_keys(
        self,
        part: str,
        values: dict[str, bytes],
        ttl: float | None,
        version: int | None,
        most: int | None,
        share: int,
    ) -> SetResult:
        """Set all keys, or none if one has not the version that is wanted: 0 if it is absent.

        If the part has more than `most` keys then, those that were set first go, at least `share`.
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
        """Delete these keys, or all; return how many there were."""
        there, count = self.parts.get(part, {}), 0
        for key in list(there) if keys is None else keys:
            if key in there and version in (None, there[key].version):
                self.store(part, key, None, "deleted")
                count += 1
        return count

    def set_ttl(self, part: str, key: str, version: int | None, ttl: float | None) -> bool:
        """Give a key another end; False if it has not the version that is wanted."""
        found = self.find(part, key)
        if found is NOTHING or version not in (None, found.version):
            return False
        self.store(part, key, found._replace(due=self.due(ttl)))
        return True

    def increment(
        self, part: str, key: str, amount: int, ttl: float | None, must_exist: bool
    ) -> int | None:
        """Add to a number, which keeps its end; return it. It begins at 0, unless it must exist."""
        found = self.find(part, key)
        if found is NOTHING:
            if must_exist:
                return None
            found = Item(dump_value(0), 0, self.due(ttl))
        number = int(load_value(found.value) + amount)
        self.renew(part, key, dump_value(number), found.due)
        return number

    def acquire_lease(self, part: str, owner: bytes, ttl: float | None, most: int) -> AcquireResult:
        """Give an owner the first key that nobody has, of a queue or of `most` places of a lock.

        It is in its place meanwhile, and has another version, which is the owner's token.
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
        """Return the keys of a part in order, and keep them so from now on."""
        there = self.parts.get(part, {})
        if there and part not in self.names:
            self.names[part] = sorted([key for key in there if type(key) is str])
        return self.names.get(part, [])

    def _next_free(self, part: str) -> list[str]:
        """Return the first item of a queue that nobody has, if there is one."""
        there = self.parts.get(part)
        if there is None:
            return []
        if part not in self.free:  # numbers rise, so this is a heap
            self.free[part] = [key for key, item in there.items() if not item.owner]
        free = self.free[part]
        while free and (free[0] not in there or there[free[0]].owner):
            heapq.heappop(free)
        return free[:1]

    def release_leases(self, owner: bytes, part: str | None) -> None:
        """Free what an owner holds in a part; or in all, if it is a client that has ended."""
        for at in list(self.held.get(owner, ())):
            if at[0] == part or (not part and at[0].startswith(HELD)):
                self.release(*at)

    def raise_version(self, token: int) -> None:
        """Go on above a token that was given out before a backup was restored (version 2)."""
        if type(token) is not int or token >= 1 << 62:
            raise ValueError(f"{token!r:.100} is not a token")
        self.version = max(self.version, token + 1)

    def advance_clock(self, passed: int, stamp: int) -> None:
        """Move the clock as a test has moved its own with freezegun (version 4)."""
        if type(passed) is not int or type(stamp) is not int or not 0 <= passed < 1 << 63:
            raise ValueError("the arguments are not those of this command")
        self.clock = LogClock(self.clock.now + passed, self.clock.term, stamp)

    def enqueue(self, part: str, value: bytes) -> int:
        """Add an item to a queue; return its number."""
        key = f"{self.version:020d}"
        self.renew(part, key, value)
        if part in self.free:
            heapq.heappush(self.free[part], key)
        return self.version

    def hit_moving_window(
        self, part: str, key: str, most: int, window: float, amount: int
    ) -> float:
        """Take some of `most` hits in a window; else return the seconds until there are so many.

        The value has the times of the hits. It ends a window after the last.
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
        """Count hits without their times. The previous window is weighted by its overlap.

        The value has the hits in the window before this one and in this one, and when this one
        began. It ends two windows after that.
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
    """Return the client that has an item, and what that calls its owner."""
    if item is None or not item.owner:
        return set()
    client, _, owner = item.owner.partition(b"\0")
    return {client, owner}


def _size(part: str, key: str, item: Item | None) -> int:
    if item is None:
        return 0
    return _OVERHEAD + len(part) + len(key) + len(item.value) + len(item.owner)
