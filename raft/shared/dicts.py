"""A dict that all hosts share, and a counter."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from raft.errors import NotAppliedError, RaftError
from raft.runtime import after_fork_in_child, start_thread
from raft.shared.checks import Value, check_amount, check_ttl, pack, part_of, unpack
from raft.shared.history import DictChange
from raft.shared.parts import Parts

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
    """Somebody has changed the key since; `entry` is what it has now, None if it is gone."""

    entry: Entry | None = None


class SharedDict:
    """Keys are strings, values plain data. Made by `Shared.dict`; any thread calls.

    Each change counts once, also if a node ends meanwhile. There is no `prices["tea"] = 3`: then
    `prices["tea"] += 1` would look right, and lose writes.
    """

    def __init__(self, parts: Parts, part: str, *, is_consistent: bool = True) -> None:
        self._parts = parts
        self._part = part
        self._is_consistent = is_consistent

    def get(self, key: str, default: Value = None) -> Value:
        """Return the value of a key."""
        return self.get_many([key]).get(key, default)

    def get_many(self, keys: list[str]) -> dict[str, Value]:
        """Return the values of those keys that are there, as of one moment."""
        return {key: entry.value for key, entry in self._ask("get", keys).items()}

    def entry(self, key: str) -> Entry | None:
        """Return a value with its version, and the seconds that it has left."""
        return self._ask("get", [key]).get(key)

    def items(
        self, prefix: str = "", *, after: str = "", most: int | None = None
    ) -> dict[str, Value]:
        """Return keys that begin so, in order: all, or the next `most` that come `after` one.

        Up to 1,000 are as of one moment.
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
        """Set a value, for `ttl` seconds; return its version.

        With `if_version` only if the key still has that version (0: if it is not there). Otherwise
        a `VersionError` has what it is now.
        """
        is_done, *found = self._set({key: value}, ttl, if_version)
        if is_done:
            return int(found[0])
        now, version, left = found
        error = VersionError(f"{key!r} has version {version} now, not {if_version}")
        error.entry = Entry(unpack(key, now), version, left) if version else None
        raise error

    def add(self, key: str, value: Value, *, ttl: float | None = None) -> bool:
        """Set a value only if there is none; tell whether it was set."""
        return bool(self._set({key: value}, ttl, 0)[0])

    def update(self, items: Mapping[str, Value], *, ttl: float | None = None) -> int:
        """Set several values at one moment; return their version."""
        return int(self._set(items, ttl, None)[1])

    def _set(self, items: Mapping[str, Value], ttl: float | None, version: int | None) -> list[Any]:
        values = {key: pack(value) for key, value in items.items()}
        return list(self._parts.do("set", self._part, values, check_ttl(ttl), version))

    def change(
        self, key: str, compute: Callable[[Value], Value], *, ttl: float | None = None
    ) -> Value:
        """Set what `compute` makes of the value, None if there is none; return that.

        If somebody else was faster, it is computed again. So it should do nothing but that. The
        value keeps its time to live, unless another is given.
        """
        while True:
            old, version, left = self.entry(key) or Entry(None, 0, None)
            value = compute(old)
            kept = ttl if ttl is not None or left is None else max(left, 0.001)
            with suppress(VersionError):
                self.set(key, value, ttl=kept, if_version=version)
                return value

    def count(self, key: str, amount: int = 1, *, ttl: float | None = None) -> int:
        """Add to a number, which begins at 0, and keeps its time to live; return it."""
        rest = check_amount(amount), check_ttl(ttl)
        return int(self._parts.do("count", self._part, key, *rest))

    def touch(self, key: str, ttl: float | None = None) -> bool:
        """Let a value live for `ttl` seconds from now on; False if there is none."""
        return bool(self._parts.do("keep", self._part, key, None, check_ttl(ttl)))

    def delete(self, key: str, *, if_version: int | None = None) -> bool:
        """Remove a key; tell whether it was there, with this version."""
        return bool(self._parts.do("delete", self._part, [key], if_version))

    def clear(self) -> int:
        """Remove all keys; return how many there were."""
        return int(self._parts.do("delete", self._part, None, None))

    def watch(self, prefix: str = "", *, since: int | None = None) -> Iterator[DictChange]:
        """Yield changes of keys that begin so, for ever; first those after a version, if given.

        The last value of a key is never missed. Who is slow, or was away for 10,000 changes, gets
        how it is now (`why` is `merged`). Goes on when nodes restart.
        """
        known: dict[str, int] = {}
        if since is None:
            since, _ = self._learn(self._now(prefix), known)
        return chain.from_iterable(self._follow(prefix, since, known))

    def copy(self) -> Mapping[str, Value]:
        """Return a copy that a thread of this process keeps up to date; reads cost nothing.

        It goes on in a forked child, and as long as this client or node is open.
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
        start_thread("raft-shared-copy", partial(self._run, since))

    def _run(self, since: int) -> None:
        with suppress(RaftError):  # the client or the node was closed
            for changes in self._of._follow("", since, self._known):
                self._take(changes)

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
