"""A caller in the node's own process never gets the containers of the live state."""

from collections import Counter, OrderedDict, defaultdict, deque

import pytest

from raft import ExactlyOnce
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
