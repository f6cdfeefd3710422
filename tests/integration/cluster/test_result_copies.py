"""A caller in the node's own process gets a copy of a result, and not the live state."""

from collections import Counter, OrderedDict, defaultdict, deque
from copy import deepcopy
from dataclasses import dataclass, field
from enum import Enum
from threading import Lock
from time import gmtime
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import ANY, Mock

import pytest

from raft import ExactlyOnce
from raft.encoding import copies
from raft.encoding.copies import detach
from raft.testing.cluster import Cluster
from tests.integration.cluster.helpers import WAIT_TIMEOUT


class Cart:
    def __init__(self):
        self.items = []

    def apply(self, log):
        self.items.append(log.data.decode())
        return self.items

    def query(self, question):
        return {"items": self.items}

    def snapshot(self):
        return " ".join(self.items).encode()

    def restore(self, reader):
        self.items = reader.read().decode().split()


@pytest.mark.parametrize("make_fsm", [Cart, lambda: ExactlyOnce(Cart())])
def test_a_result_and_the_state_do_not_change_each_other(make_fsm):
    with Cluster(3, make_fsm=make_fsm) as cluster:
        leader, follower = cluster.leader().node, cluster.followers()[0].node
        first = leader.apply(b"tea").result(WAIT_TIMEOUT)
        second = follower.call(b"rye", WAIT_TIMEOUT)
        leader.call(b"oats", WAIT_TIMEOUT).clear()
        follower.query(b"", WAIT_TIMEOUT)["items"].sort()

        assert (first, second) == (["tea"], ["tea", "rye"])
        for node in leader, follower:
            assert node.query(b"", WAIT_TIMEOUT) == {"items": ["tea", "rye", "oats"]}


def test_a_copy_keeps_types_shared_parts_and_cycles():
    row, own = [1], object()
    result = [(row,), deque([row], 2), frozendict(a=row), OrderedDict(a=row), Counter("a"), own]
    result += [defaultdict(list, a=row), {1}, bytearray(b"a")]
    expected = repr(result)
    result.append(result)

    copy = detach(result)
    for each in row, *result[3:5], *result[6:9]:
        each.clear()

    assert copy.pop() is copy
    assert repr(copy) == expected
    assert copy[0][0] is copy[1][0] is copy[2]["a"] is copy[3]["a"]


@dataclass
class Order:
    items: list = field(default_factory=list)
    owner: object = None


@dataclass(frozen=True, slots=True)
class Receipt:
    lines: object


class Pair(NamedTuple):
    lines: list


class Row(dict):
    def __setitem__(self, key, value):
        raise AssertionError("a copy must run none of the application's code")


class Account:
    def __init__(self, lines):
        self.lines = lines

    def __eq__(self, other):
        return self.lines == other.lines


class Status(Order, Enum):
    NEW = [], None


class Job:
    def __init__(self):
        self.state = "queued"


@pytest.mark.parametrize(
    "wrap",
    [Order, Receipt, Pair, Account, lambda i: SimpleNamespace(lines=i), lambda i: Row(lines=i)],
)
def test_an_object_that_compares_by_value_is_copied(wrap):
    lines = ["tea"]
    expected = wrap(deepcopy(lines))

    copy = detach(wrap(lines))
    lines.clear()

    assert (type(copy), copy) == (type(expected), expected)


def test_a_copy_keeps_the_objects_whose_identity_matters():
    kept = [Lock(), Status.NEW, Receipt("paid"), object(), Job, gmtime(0)]
    order = Order(kept)
    order.owner = order

    copy = detach(order)

    assert order is not copy is copy.owner
    assert list(map(id, copy.items)) == list(map(id, kept))


def test_a_live_object_of_the_application_is_reported_once(monkeypatch):
    job, log = Job(), Mock()
    monkeypatch.setattr(copies, "_log", log)
    copies._report_live_object.cache_clear()

    assert detach(job) is detach([job])[0] is job

    log.warning.assert_called_once_with(ANY, "Job")
