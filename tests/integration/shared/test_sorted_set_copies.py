"""Test copies and pickles of the sets that come from the log."""

import copy
import pickle
from string import ascii_lowercase

import pytest

from raft.shared.durable.values.sorted_sets import SortedSet


def test_a_pickled_set_can_be_loaded_without_this_library():
    pickled = pickle.dumps(SortedSet("ab"))

    assert b"raft" not in pickled
    assert pickle.loads(pickled) == {"a", "b"}


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy])
def test_a_copy_keeps_the_fixed_order(duplicate):
    original = SortedSet(ascii_lowercase)
    copied = duplicate(original)
    original.clear()

    assert "".join(copied) == ascii_lowercase
