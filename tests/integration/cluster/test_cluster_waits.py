"""Test what a wait of the test tools says when it times out."""

import pytest

from raft.testing.cluster import Cluster, wait_for


def test_a_wait_that_times_out_describes_the_cluster_while_it_is_open():
    with Cluster(3) as cluster:
        cluster.leader()
        cluster.stop(stopped := cluster.followers()[0])
        with pytest.raises(AssertionError, match=f"(?s)for a miracle.*{stopped.id}: stopped term="):
            wait_for(lambda: False, 0.01, "a miracle")

    with pytest.raises(AssertionError) as failure:
        wait_for(lambda: False, 0.01, "a miracle")
    assert cluster.describe() not in str(failure.value)


def test_the_description_has_a_line_for_each_server_and_names_blocked_links():
    with Cluster(3) as cluster:
        cluster.disconnect(cluster.members["n2"])

        first, second, _ = cluster.describe().splitlines()

    assert first.startswith("n1: ")
    assert first.endswith(", cannot reach n2")
    assert second.endswith(", cannot reach n1 and n3")
