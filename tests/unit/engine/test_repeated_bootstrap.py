"""Test that a bootstrap succeeds without effect only on a node of the same cluster."""

import pytest

from raft.consensus.bootstrap import is_already_bootstrapped
from raft.testing.script import servers


@pytest.mark.parametrize(
    ("stored", "given", "is_same"),
    [("c1", "c1", True), ("c1", "c2", False), (None, "c1", True), ("c1", None, True)],
)
def test_a_bootstrap_is_a_repeat_unless_its_id_or_its_members_differ(stored, given, is_same):
    members = servers("n1", "n2")
    assert is_already_bootstrapped(members, stored, servers("n2", "n1"), given) == is_same
    assert not is_already_bootstrapped(members, stored, servers("n1"), given)
