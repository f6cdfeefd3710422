"""Test that each Django cache reads and clears only its own keys.

`tests.integration.contrib.suites` runs Django's own cache tests against the backend.
"""

import hashlib
import json
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from django.conf import settings
from django.core.cache.backends.base import CacheKeyWarning
from django.core.signing import JSONSerializer

from raft import Raft
from raft.contrib.django.cache import RaftCache
from raft.shared import Shared

pytestmark = pytest.mark.slow

settings.configure()  # else it raises in tests that look at all objects of the process


def cache(node: Raft, prefix: str = "", **more: Any) -> RaftCache:
    """Return a cache; what is written in capitals are options."""
    function = more.pop("function", None)
    return RaftCache(node, {"KEY_PREFIX": prefix, "KEY_FUNCTION": function, "OPTIONS": more})


def test_sessions_of_an_early_release_are_there(node: Raft) -> None:
    early = Shared(node).dict("django cache")
    early.update({":1:ann": {"user": 1}, "shop:1:bob": {"user": 2}})

    assert cache(node).get("ann") == {"user": 1}
    assert cache(node, "shop").get("bob") == {"user": 2}


def test_a_cache_clears_its_own_keys_alone(node: Raft) -> None:
    names = ("", "shop", "shop:sessions", "shops")
    ours = {name: cache(node, name) for name in names}
    for each in ours.values():
        each.set_many({f"{n}": n for n in range(30)}, version=2)
        each.set("a", 1)

    ours["shop"].clear()
    ours[""].clear()

    left = {name: len(each.get_many(map(str, range(30)), 2)) for name, each in ours.items()}
    assert left == {"": 0, "shop": 0, "shop:sessions": 30, "shops": 30}
    assert [each.get("a") for each in ours.values()] == [None, None, 1, 1]


def test_a_long_key_is_cleared_with_the_others(node: Raft) -> None:
    pages, sessions = cache(node, "pages"), cache(node, "sessions")
    with pytest.warns(CacheKeyWarning):
        pages.set("x" * 20_000, 1)
    with pytest.warns(CacheKeyWarning):
        assert pages.get("x" * 20_000) == 1

    sessions.clear()
    assert Shared(node).sizes()["keys"] == {"dict/django cache": 1}
    pages.clear()
    assert Shared(node).sizes()["keys"] == {}


def test_clear_finds_what_a_key_function_has_named(node: Raft) -> None:
    def by_site(key: str, prefix: str, version: int) -> str:
        return f"site/{prefix}/{key}/{version}"

    pages, sessions = cache(node, "pages", function=by_site), cache(node, "sessions")
    pages.set("a", 1)
    sessions.set("a", 1)

    pages.clear()

    assert (pages.get("a"), sessions.get("a")) == (None, 1)


def test_clear_spares_a_cache_whose_prefix_continues_its_own(node: Raft) -> None:
    def joined(key: str, prefix: str, version: int) -> str:
        return f"{prefix}{key}"

    app, app2 = cache(node, "app", function=joined), cache(node, "app2", function=joined)
    app.set("a", 1)
    app2.set("a", 2)

    app.clear()

    assert (app.get("a"), app2.get("a")) == (None, 2)


def digest(key: str, prefix: str, version: int) -> str:
    return hashlib.sha256(repr((key, prefix, version)).encode()).hexdigest()


def digest_if_long(key: str, prefix: str, version: int) -> str:
    return digest(key, prefix, version) if len(key) > 5 else f"{prefix}:{version}:{key}"


@pytest.mark.parametrize("function", [digest, digest_if_long])
def test_clear_with_hashed_keys_spares_other_caches(node: Raft, function: Any) -> None:
    pages, sessions = (cache(node, name, function=function) for name in ("pages", "sessions"))
    plain, values = cache(node), {"a": 1, "a-long-key": 2}
    Shared(node).dict("django cache").set(pages.make_key("of-8be7f14"), 3)
    for each in (pages, sessions, plain):
        each.set_many(values)
        each.set_many(values, version=2)

    cache(node, "pages", function=function).clear()
    plain.clear()

    assert pages.get_many([*values, "of-8be7f14"]) == pages.get_many(values, 2) == {}
    assert sessions.get_many(values) == sessions.get_many(values, 2) == values
    pages.set_many(values)
    assert pages.get_many(values) == values


def test_no_operation_revives_a_hashed_key_after_clear(node: Raft) -> None:
    pages = cache(node, function=digest)
    pages.set_many(dict.fromkeys(["add", "incr", "touch", "delete"], 1))

    pages.clear()

    with pytest.raises(ValueError, match="not found"):
        pages.incr("incr")
    assert not pages.touch("touch")
    assert not pages.delete("delete")
    assert pages.add("add", 5)
    assert not pages.add("add", 7)
    assert (pages.incr("add", 2.0), pages.touch("add"), pages.delete("add")) == (7, True, True)


def test_clear_frees_the_memory_of_a_named_cache_with_hashed_keys(node: Raft) -> None:
    named = cache(node, function=digest, NAME="pages")
    named.set("a", 1)

    named.clear()

    assert Shared(node).sizes()["keys"] == {}


def test_a_key_function_need_not_accept_every_key(node: Raft) -> None:
    users = cache(node, function=lambda key, *_: f"user:{int(key)}")
    users.set("17", 1)

    assert (users.incr("17"), users.get("17")) == (2, 2)
    users.clear()
    assert users.get("17") is None


@pytest.mark.parametrize(
    "serializer",
    [json, pickle, "json", JSONSerializer, JSONSerializer(), "django.core.signing.JSONSerializer"],
)
def test_incr_is_atomic_with_any_serializer(node: Raft, serializer: Any) -> None:
    hits = cache(node, SERIALIZER=serializer)
    hits.set("n", 0, timeout=600)

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(hits.incr, ["n"] * 20)) == list(range(1, 21))

    assert hits.get("n") == 20
    assert 500 < Shared(node).dict("django cache").entry(":1:n").expires_in <= 600
    with pytest.raises(ValueError, match="not found"):
        hits.incr("missing")


def test_text_that_was_cached_without_the_serializer_is_missing(node: Raft) -> None:
    cache(node).set_many({"text": "12", "bytes": b"12"})

    assert cache(node, SERIALIZER=JSONSerializer).get_many(["text", "bytes"]) == {}


def test_a_limit_counts_for_one_cache(node: Raft) -> None:
    few, more, sessions = cache(node, MAX_ENTRIES=3), cache(node, MAX_ENTRIES=30), cache(node)
    for number in range(20):
        for each in (few, more, sessions):
            each.set(f"{number}", number)

    assert len(few.get_many(map(str, range(20)))) <= 3
    assert len(more.get_many(map(str, range(20)))) == 20
    assert len(sessions.get_many(map(str, range(20)))) == 20


_CHECK = """
import django
from django.conf import settings
from django.core.management import call_command

backend = {"BACKEND": "raft.contrib.django.cache.RaftCache", "LOCATION": "unix:///x/raft.sock"}
few = {"OPTIONS": {"MAX_ENTRIES": 9}}
settings.configure(
    RAFT_SOCKET="unix:///x/raft.sock",
    INSTALLED_APPS=["raft.contrib.django"],
    CACHES={
        "default": backend,
        "same": backend | {"TIMEOUT": None},
        "sessions": backend | {"KEY_PREFIX": "sessions"},
        "pages": backend | few,
        "menus": backend | few | {"KEY_PREFIX": "menus"},
        "parts": backend | few,
        "there": backend | {"LOCATION": "unix:///y/raft.sock"},
        "memory": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    },
)
django.setup()
call_command("check")
"""


def test_django_names_caches_that_share_a_place() -> None:
    done = subprocess.run([sys.executable, "-c", _CHECK], capture_output=True, text=True)

    assert "'default' and 'same' can overwrite or clear" in done.stderr
    assert "'pages' and 'parts' can overwrite or clear" in done.stderr
    assert '"OPTIONS": {"NAME": "parts"}' in done.stderr
    assert done.stderr.count("W003") == 2
