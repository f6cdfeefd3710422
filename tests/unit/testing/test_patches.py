"""The copies of modules and classes with which a node starts in the middle of a test."""

import warnings

from raft.testing._patches import copy_namespaces


def test_copying_the_standard_library_causes_no_warning():
    with warnings.catch_warnings(record=True, action="always") as caught:
        copy_namespaces()

    assert [str(each.message) for each in caught] == []
