"""Test how the caches handle values, keys, expiry and size limits, using the cachelib adapter."""

import json
import pickle
import time
from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum
from math import inf
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest

from raft import Raft
from raft.contrib import cache_base
from raft.contrib.cachelib import RaftCache
from raft.shared import Shared
from raft.shared.fsm import machine as shared_machine
from tests.support.spies import record_connect_timeouts

pytestmark = pytest.mark.slow


class Size(IntEnum):
    SMALL = 1


class Point(NamedTuple):
    x: int


class Text(str):
    """As what `mark_safe` returns."""


PLAIN = [None, 1.5, "é", b"\0", [1, {"a": True, 7: None}], Decimal("1.20"), datetime.now(UTC)]
OTHERS = [
    (1, [2]),
    {"a": (1,)},
    {(1, 2): 3},
    {2**70: 1},
    {1, 2},
    Text("<b>"),
    [Text("<b>")],
    Point(1),
    Size.SMALL,
    datetime.now(ZoneInfo("Europe/Berlin")),
    "\ud800",
    pickle.dumps("not ours"),
]


def types(value: Any) -> Any:
    """Return the type of a value, and of all that is in it."""
    return type(value), [types(each) for each in value] if isinstance(value, list | tuple) else []


def test_values_come_back_as_they_were(node: Raft) -> None:
    cache = RaftCache(node)
    cache.set_many({str(n): value for n, value in enumerate(PLAIN + OTHERS)})

    found = cache.get_many(*map(str, range(len(PLAIN + OTHERS))))

    assert found == PLAIN + OTHERS
    assert types(found) == types(PLAIN + OTHERS)
    assert found[-3].tzinfo == ZoneInfo("Europe/Berlin")


def test_plain_data_is_not_pickled(node: Raft) -> None:
    RaftCache(node).set_many({str(n): value for n, value in enumerate(PLAIN)})

    assert list(Shared(node).dict("cache").items().values()) == PLAIN


@pytest.mark.parametrize("value", [object(), lambda: None])
def test_an_unserializable_value_is_rejected(value: object) -> None:
    with pytest.raises(pickle.PicklingError):
        RaftCache("unix:///nowhere/raft.sock").set("a", value)


def test_bytes_that_somebody_typed_are_never_unpickled(node: Raft) -> None:
    evil = cache_base._PICKLE_TAG + pickle.dumps("run")
    Shared(node).dict("cache").update({"early": evil, "pickle": pickle.dumps("run")})

    assert RaftCache(node).get_many("early", "pickle") == [evil, pickle.dumps("run")]


def test_a_value_from_another_serializer_is_a_cache_miss(node: Raft) -> None:
    plain, pickled = RaftCache(node), RaftCache(node, serializer=pickle)
    text = RaftCache(node, serializer=json)
    plain.set("a", (1,))
    pickled.set("b", (1,))
    text.set("c", [1])

    assert (plain.get("a"), plain.has("b"), plain.get("b")) == ((1,), False, None)
    assert (pickled.get("a"), pickled.get("b"), pickled.get("c")) == (None, (1,), None)
    assert (text.get("a"), text.get("b"), text.get("c")) == (None, None, [1])
    assert pickled.add("a", 2)
    assert not pickled.add("a", 3)
    assert pickled.get("a") == 2


def test_a_serializer_also_reads_plain_values(node: Raft) -> None:
    values = {"text": "tea", "list": [1], "price": 1.5, "number": 3}
    Shared(node).dict("cache").update(values)

    for serializer in (pickle, json):
        assert RaftCache(node, serializer=serializer).get_dict(*values) == values


def test_a_serialized_value_is_stored_as_bytes_and_read_without_a_mark(node: Raft) -> None:
    early, cache = Shared(node).dict("cache"), RaftCache(node, serializer=pickle)
    early.set("old", pickle.dumps({1}))
    cache.set("new", {2})

    assert cache.get("old") == {1}
    assert early.get("new") == pickle.dumps({2})


def test_a_serializer_that_is_added_later_does_not_unpickle_cached_bytes(node: Raft) -> None:
    RaftCache(node).set("upload", pickle.dumps("run"))

    assert not RaftCache(node, serializer=pickle).has("upload")


@pytest.mark.parametrize("value", ["12", b"12", "[1]"])
def test_a_serializer_that_is_added_later_does_not_parse_cached_text(node: Raft, value) -> None:
    RaftCache(node).set("code", value)

    assert RaftCache(node, serializer=json).get("code") == value
    assert RaftCache(node).get("code") == Shared(node).dict("cache").get("code") == value


def test_any_key_will_do(node: Raft) -> None:
    cache = RaftCache(node)
    keys = ["x" * 20_000, "x" * 20_001, "\ud800", ""]
    for number, key in enumerate(keys):
        assert cache.add(key, number)

    assert cache.get_many(*keys) == [0, 1, 2, 3]
    assert [cache.inc(key) for key in keys] == [1, 2, 3, 4]
    assert all(cache.delete(key) for key in keys)


def test_a_negative_timeout_ends_a_key_at_once(node: Raft) -> None:
    cache = RaftCache(node)
    cache.set("a", 1, timeout=10**15)
    assert cache.get("a") == 1

    assert cache.set("a", 2, timeout=-1)
    assert not cache.has("a")


def test_parts_of_a_number_are_not_counted(node: Raft) -> None:
    with pytest.raises(TypeError, match=r"the amount must be a whole number, not 0\.5"):
        RaftCache(node).inc("a", 0.5)


# ---- a node that does not answer ----


def test_a_silent_node_is_waited_for_once(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("raft.contrib.cache_base._TIMEOUT_BACKOFF", 3600.0)
    timeouts = record_connect_timeouts(monkeypatch)
    for _ in range(100):  # objects: frameworks make one for each request
        with pytest.raises(TimeoutError):
            RaftCache(f"unix://{tmp_path}/raft.sock", wait=0.2).get("menu")

    assert len(timeouts) == 1
    assert timeouts[0] <= 0.2


def test_a_silent_cache_may_count_as_empty(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cache = RaftCache(f"unix://{tmp_path}/raft.sock", wait=0.1, ignore_errors=True)

    assert (cache.get("a"), cache.has("a"), cache.get_many("a", "b")) == (None, False, [None] * 2)
    assert (cache.set("a", 1), cache.set_many({"a": 1}), cache.add("a", 1)) == (False, [], False)
    assert (cache.inc("a"), cache.delete("a"), cache.clear()) == (None, False, False)
    assert caplog.text.count("cache unavailable, treating it as empty") == 1


def test_a_node_is_asked_again_after_a_while(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cache = RaftCache(address)
    cache.set("a", 1)
    known = cache_base._node_states[address, cache_base.DEFAULT_CALL_TIMEOUT]
    known.backoff_until = time.monotonic() + 60.0
    with pytest.raises(TimeoutError, match="recent request to the node timed out"):
        cache.get("a")

    known.backoff_until = time.monotonic()

    assert cache.get("a") == 1


# ---- a full cluster ----


def test_caches_leave_room_for_locks_and_counters(
    node: Raft, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_machine, "_MAX_STATE_BYTES", 100_000)
    shared, cache, other = Shared(node), RaftCache(node), RaftCache(node, name="other")
    other.set("kept", 1)
    for number in range(200):
        cache.set(f"page {number}", b"x" * 1000)

    assert shared.sizes()["bytes"] < 92_000
    assert shared.sizes()["keys"]["dict/cache"] > 50
    assert cache.get("page 199") == b"x" * 1000
    assert other.get("kept") == 1
    assert shared.counter("orders").add() == 1


def test_a_cache_that_is_refused_for_want_of_room_drops_some_of_its_own(
    node: Raft, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_machine, "_MAX_STATE_BYTES", 100_000)
    cache, other = RaftCache(node), RaftCache(node, name="other")
    other.set("kept", 1)
    cache._cache._node_state.bytes_since_check = -inf  # so it does not look before
    for number in range(200):
        assert cache.set(f"page {number}", b"x" * 1000)

    assert cache.get("page 199") == b"x" * 1000
    assert other.get("kept") == 1
