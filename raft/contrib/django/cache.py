"""Django's cache in the shared parts of the cluster: the same on all hosts.

    CACHES = {"default": {
        "BACKEND": "raft.contrib.django.cache.RaftCache",
        "LOCATION": "unix:///run/shop/raft.sock",
    }}

The node serves `raft.shared`. Any value will do: what is not plain data is pickled, as in Django's
other caches, unless OPTIONS name a `SERIALIZER`. Further OPTIONS:

- `MAX_ENTRIES` bounds the keys. It makes the cache a place of its own, where it begins empty.
- `NAME` does that, too. Without either, caches are told apart by `KEY_PREFIX`.
- `WAIT` is for how many seconds a call waits for the node, 2 by default.
- `IGNORE_ERRORS` makes a cache that does not answer an empty one. Not for sessions.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from importlib import import_module
from os.path import commonprefix
from typing import Any

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, default_key_func
from django.utils.module_loading import import_string

from raft.contrib.cache_base import WAIT, Cache, OwnNames
from raft.shared.client.validation import check_amount, fit_key

_PART = "dict/django cache"
_MOST_AT_ONCE = 1000  # keys that a full cache drops with one command: others wait meanwhile


class RaftCache(BaseCache):
    """See the module. Keys, versions and timeouts are as in all caches of Django."""

    def __init__(self, address: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        serializer = options.get("SERIALIZER")
        if isinstance(serializer, str):
            serializer = (import_string if "." in serializer else import_module)(serializer)
        if isinstance(serializer, type) or (serializer and not hasattr(serializer, "dumps")):
            serializer = serializer()  # a class or a factory
        has_most = "MAX_ENTRIES" in options
        share = self._max_entries // (self._cull_frequency or 1)  # that go when it is full
        # Another limit is another place: a small cache would empty a large one.
        name = options.get("NAME") or (f"{self.key_prefix}:{self._max_entries}" if has_most else "")
        self._needs_marker = not name and self.key_func is not default_key_func
        self._cache = Cache(
            address,
            f"{_PART} {name}" if name else _PART,
            serializer,
            wait=options.get("WAIT", WAIT),
            ignore_errors=options.get("IGNORE_ERRORS", False),
            own_names=None if name else self._own_names,
            clear_marker=self._clear_marker,
            most=self._max_entries if has_most else None,
            share=min(share, _MOST_AT_ONCE) if self._cull_frequency else share,
        )
        self._is_alone = bool(name)

    # ---- names ----

    def _name(self, key: Any, version: Any) -> str:
        name: str = self.make_and_validate_key(key, version=version)
        fitted = fit_key(name)
        if fitted != name:  # the digest of a long name begins as all names do: `clear` finds it
            name = self.make_key(fitted, version=version)
        return name

    def _names(self, keys: Iterable[Any], version: Any) -> dict[str, Any]:
        return {self._name(key, version): key for key in keys}

    def _own_names(self) -> OwnNames | None:
        """Return how this cache's names begin, or None if a KEY_FUNCTION gives them no prefix.

        As a rule a version comes next. Then the names of `shop` are not those of `shop:sessions`.
        """
        names = self._sample_names("abcdefghij")
        start = commonprefix(names)  # noqa: RUF071 - they are no paths
        if names and all(name.startswith(f"{start}{n}") for n, name in enumerate(names)):
            own = OwnNames(start, rf"\d|{re.escape(str(self.version))}")
        elif start:
            own = OwnNames(start, "")
        else:
            return None
        return own._replace(is_ambiguous=self._needs_marker and self._matches_longer_prefix(own))

    def _matches_longer_prefix(self, own: OwnNames) -> bool:
        """Return True if the names of a cache such as `app2` would pass for those of `app`."""
        try:
            name = self.key_func("a", f"{self.key_prefix}2", self.version)
        except Exception:  # noqa: BLE001 - a KEY_FUNCTION need only accept the application's prefix
            return False
        return name != self.make_key("a") and own.have(name)

    def _clear_marker(self) -> str | None:
        """Return the key that records the last `clear`, if this cache needs one.

        A KEY_FUNCTION may hash all keys or only some, and `clear` cannot tell those from the keys
        of other caches. Caches share a marker if they give the same name to a sample key.
        """
        if not self._needs_marker:
            return None
        (sample,) = self._sample_names("a") or [self.key_prefix]
        return fit_key(f"\0cleared {sample}")

    def _sample_names(self, keys: Iterable[str]) -> list[str]:
        """Return the names of sample keys at versions 0, 1, ...; none if they are rejected."""
        try:
            return [self.make_key(key, version=n) for n, key in enumerate(keys)]
        except Exception:  # noqa: BLE001 - a KEY_FUNCTION need only accept the application's keys
            return []

    def meets(self, other: RaftCache) -> bool:
        """Tell whether one of two caches would change or clear what the other has."""
        if self._cache.place != other._cache.place:
            return False
        mine, others = self.make_key("a"), other.make_key("a")
        return self._is_alone or mine == others or self._has(others) or other._has(mine)

    def _has(self, name: str) -> bool:
        names = self._own_names()
        return names is not None and names.have(name)

    # ---- what Django calls ----

    def _seconds(self, timeout: Any) -> float | None:
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if timeout is None else float(timeout)

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> bool:
        return self._cache.add(self._name(key, version), value, self._seconds(timeout))

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> None:
        self.set_many({key: value}, timeout, version)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: Any = None
    ) -> list[Any]:
        values = {name: data[key] for name, key in self._names(data, version).items()}
        return [] if self._cache.set(values, self._seconds(timeout)) else list(data)

    def get(self, key: Any, default: Any = None, version: Any = None) -> Any:
        return self.get_many([key], version).get(key, default)

    def get_many(self, keys: Iterable[Any], version: Any = None) -> dict[Any, Any]:
        names = self._names(keys, version)
        return {names[name]: value for name, value in self._cache.get(list(names)).items()}

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: Any = None) -> bool:
        return self._cache.touch(self._name(key, version), self._seconds(timeout))

    def delete(self, key: Any, version: Any = None) -> bool:
        return self._cache.delete([self._name(key, version)])

    def delete_many(self, keys: Iterable[Any], version: Any = None) -> None:
        self._cache.delete(list(self._names(keys, version)))

    def clear(self) -> None:
        self._cache.clear()

    def incr(self, key: Any, delta: int = 1, version: Any = None) -> int:
        name = self._name(key, version)
        number = self._cache.increment(name, check_amount(delta))
        if number is None:
            raise ValueError(f"Key '{key}' not found")
        return number
