"""A dict that all hosts share, and a counter."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from raft.errors import NotAppliedError, RaftError
from raft.runtime import after_fork_in_child, start_thread
from raft.shared.client.connection import Parts
from raft.shared.client.validation import Value, check_amount, check_ttl, pack, part_of, unpack
from raft.shared.fsm.commands import DeleteKeys, Increment, SetKeys, SetTTL
from raft.shared.fsm.keyspace import SetResult
from raft.shared.fsm.watches import DictChange

_PAGE = 1000  # keys in an answer


class Entry(NamedTuple):
    """The value of a key, with its version and its TTL."""

    value: Value
    """What was set."""
    version: int
    """Higher after each change of the key. Pass it to `set` as `if_version`."""
    expires_in: float | None
    """Seconds until the key expires, None if it never does."""


class VersionError(NotAppliedError):
    """The key has another version. `entry` is its current entry, None if it is gone."""

    entry: Entry | None = None


class SharedDict:
    """A dict of string keys and plain data. `Shared.dict` creates one; any thread may call.

    Each change is applied once, even if a node restarts meanwhile. There is no `prices["tea"] = 3`,
    because `prices["tea"] += 1` would look right and lose writes.
    """

    def __init__(self, parts: Parts, part: str, *, is_consistent: bool = True) -> None:
        self._parts = parts
        self._part = part
        self._is_consistent = is_consistent

    def get(self, key: str, default: Value = None) -> Value:
        """Return the value of a key, or `default` if the key does not exist."""
        return self.get_many([key]).get(key, default)

    def get_many(self, keys: list[str]) -> dict[str, Value]:
        """Return the values of those keys that exist, read atomically."""
        return {key: entry.value for key, entry in self._ask("get", keys).items()}

    def entry(self, key: str) -> Entry | None:
        """Return a value with its version and its remaining TTL, None if there is none."""
        return self._ask("get", [key]).get(key)

    def items(
        self, prefix: str = "", *, after: str = "", most: int | None = None
    ) -> dict[str, Value]:
        """Return the keys that begin with `prefix`, in order, with their values.

        For paging, `after` skips keys up to that one, and `most` limits their number. Each 1,000
        keys are read atomically.
        """
        found: dict[str, Value] = {}
        while most is None or len(found) < most:
            wanted = _PAGE if most is None else min(_PAGE, most - len(found))
            page = self._ask("list", prefix, after, wanted)
            found |= {key: entry.value for key, entry in page.items()}
            if len(page) < wanted:
                break
            after = next(reversed(page))
        return found

    def _ask(self, name: str, *arguments: Any) -> dict[str, Entry]:
        found = self._parts.ask(name, self._part, *arguments, is_consistent=self._is_consistent)
        return {key: Entry(unpack(key, value), *rest) for key, (value, *rest) in found.items()}

    def set(
        self, key: str, value: Value, *, ttl: float | None = None, if_version: int | None = None
    ) -> int:
        """Set a value, which expires after `ttl` seconds; return its version.

        With `if_version`, raise `VersionError` unless the key still has that version. A key that
        does not exist has version 0.
        """
        result = self._set({key: value}, ttl, if_version)
        if result[0]:
            return result[1]
        _, now, version, left = result
        error = VersionError(f"{key!r} has version {version} now, not {if_version}")
        error.entry = Entry(unpack(key, now), version, left) if version else None
        raise error

    def add(self, key: str, value: Value, *, ttl: float | None = None) -> bool:
        """Set a value only if there is none; tell whether it was set."""
        return bool(self._set({key: value}, ttl, 0)[0])

    def update(self, items: Mapping[str, Value], *, ttl: float | None = None) -> int:
        """Set several values atomically; return their version."""
        return int(self._set(items, ttl, None)[1])

    def _set(self, items: Mapping[str, Value], ttl: float | None, version: int | None) -> SetResult:
        values = {key: pack(value) for key, value in items.items()}
        return self._parts.do(SetKeys(self._part, values, check_ttl(ttl), version))

    def change(
        self, key: str, compute: Callable[[Value], Value], *, ttl: float | None = None
    ) -> Value:
        """Replace a value by `compute(value)`, and return the new one.

        A missing key is passed as None. On a conflict `compute` is called again, so it must have no
        side effects. The key keeps its TTL, unless `ttl` is given.
        """
        while True:
            old, version, left = self.entry(key) or Entry(None, 0, None)
            value = compute(old)
            kept = ttl if ttl is not None or left is None else max(left, 0.001)
            with suppress(VersionError):
                self.set(key, value, ttl=kept, if_version=version)
                return value

    def count(self, key: str, amount: int = 1, *, ttl: float | None = None) -> int:
        """Add to a number, which begins at 0; return the sum. An existing key keeps its TTL."""
        total = self._parts.do(Increment(self._part, key, check_amount(amount), check_ttl(ttl)))
        assert total is not None  # only with `must_exist`
        return total

    def touch(self, key: str, ttl: float | None = None) -> bool:
        """Give a key a new TTL, or none; return False if the key does not exist."""
        return self._parts.do(SetTTL(self._part, key, None, check_ttl(ttl)))

    def delete(self, key: str, *, if_version: int | None = None) -> bool:
        """Remove a key, with `if_version` only at that version; tell whether it was removed."""
        return bool(self._parts.do(DeleteKeys(self._part, [key], if_version)))

    def clear(self) -> int:
        """Remove all keys; return how many there were."""
        return self._parts.do(DeleteKeys(self._part, None, None))

    def watch(
        self, prefix: str = "", *, since: int | None = None
    ) -> Generator[DictChange, None, None]:
        """Yield each change of the keys that begin with `prefix`, until the generator is closed.

        With `since`, begin after that version. The latest value of a key is never missed. A watcher
        that falls more than 10,000 changes behind gets only the current values, with `merged` as
        `why`. Watching continues when nodes restart.
        """
        known: dict[str, int] = {}
        if since is None:
            since, _ = self._learn(self._now(prefix), known)
        return (change for changes in self._follow(prefix, since, known) for change in changes)

    def copy(self) -> Mapping[str, Value]:
        """Return a local copy that a background thread keeps current, so reads cost nothing.

        It stays current in a forked child, and until this client or node is closed. Copying or
        pickling it gives a plain dict of its current contents.
        """
        return _Copy(self)

    def _now(self, prefix: str) -> Any:
        """Return what `Table` answers to who knows nothing, within the time of a call."""
        return self._parts.ask("watch", self._part, prefix, -1)

    def _follow(self, prefix: str, since: int, known: dict[str, int]) -> Iterator[list[DictChange]]:
        """Yield what is new after a version, again and again; -1 is before all that there is."""
        while True:
            news = self._parts.news(self._part, prefix, since)
            if news is not None:
                since, changes = self._learn(news, known, prefix)
                yield changes

    def _learn(
        self, news: Any, known: dict[str, int], prefix: str = ""
    ) -> tuple[int, list[DictChange]]:
        """Return the version of an answer, and what is new to somebody who knew these versions."""
        kind, since, rows = news
        # Early clients could store keys that are no strings.
        rows = [row for row in rows if type(row[0]) is str and row[0].startswith(prefix)]
        if kind == "state":
            there = {key for key, *_ in rows}
            gone: list[Any] = [[key, None, since, "deleted"] for key in known.keys() - there]
            rows = gone + [row for row in rows if known.get(row[0]) != row[2]]
        for key, value, at, _ in rows:
            known[key] = at
            if value is None:
                del known[key]
        return since, [
            DictChange(key, data and unpack(key, data), *rest) for key, data, *rest in rows
        ]


class _Copy(dict[str, Any]):
    """What a dict has, and a thread that follows it. A loop sees it as it was when it began."""

    def __init__(self, of: SharedDict) -> None:
        super().__init__()
        self._of = of
        self._known: dict[str, int] = {}
        since, changes = of._learn(of._now(""), self._known)
        self._take(changes)
        self._follow(since)

    def _follow(self, since: int = -1) -> None:
        """Have a thread follow the dict; in a forked child, where there is none, another one."""
        after_fork_in_child(self._follow)
        start_thread("raft-shared-copy", partial(self._run, weakref.ref(self), self._of, since))

    @staticmethod
    def _run(reference: weakref.ref[_Copy], of: SharedDict, since: int) -> None:
        """Keep a copy current until it is garbage collected."""
        with suppress(RaftError):  # the client or the node was closed
            while reference() is not None:
                news = of._parts.news(of._part, "", since)
                if news is not None and (copy := reference()) is not None:
                    since, changes = of._learn(news, copy._known)
                    copy._take(changes)
                    del copy  # so that it can be collected during the next wait

    def _take(self, changes: list[DictChange]) -> None:
        for change in changes:
            if change.why in ("deleted", "expired"):
                self.pop(change.key, None)
            else:
                self[change.key] = change.value

    def _now(self) -> dict[str, Any]:
        while True:
            with suppress(RuntimeError):  # it was changed meanwhile
                return dict(super().items())

    def __reduce__(self) -> tuple[Any, ...]:
        """Copy and pickle the contents as a plain dict, without the connection."""
        return dict, (self._now(),)

    def __iter__(self) -> Iterator[str]:
        return iter(self._now())

    def keys(self) -> Any:
        """Return the keys as of now."""
        return self._now().keys()

    def values(self) -> Any:
        """Return the values as of now."""
        return self._now().values()

    def items(self) -> Any:
        """Return keys and values as of now."""
        return self._now().items()


class Counter:
    """A number that all hosts add to. Made by `Shared.counter`; any thread calls."""

    def __init__(self, parts: Parts, name: str) -> None:
        self._numbers = SharedDict(parts, part_of("counter", name))

    def add(self, amount: int = 1) -> int:
        """Add, and return the new number: no two callers get the same."""
        return self._numbers.count("", amount)

    def get(self) -> int:
        """Return the number."""
        return int(self._numbers.get("", 0))
