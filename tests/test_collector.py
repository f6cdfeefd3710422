"""Test that the suite keeps full garbage collections from stalling the nodes of a test."""

import gc


def test_no_full_collection_starts_by_itself_during_a_test():
    before = gc.get_stats()[2]["collections"]

    survivors = [[] for _ in range(500_000)]

    assert gc.get_stats()[2]["collections"] == before
    assert gc.isenabled()
    assert gc.is_tracked(survivors[0])
