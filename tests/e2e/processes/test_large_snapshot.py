"""Test that a follower that missed a log compaction catches up by a 200 MB snapshot over TCP."""

import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.cluster import Cluster, timed

SIZE = 200_000_000
MOST_GROWTH = 64 * 1024 * 1024
LONGEST = 2.0  # seconds: after two heartbeat timeouts every follower campaigns
WAIT_TIMEOUT = 60.0
MEMBER = (sys.executable, "-m", "tests.e2e.processes.member", "--snapshot-bytes", str(SIZE))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path, *3 * (MEMBER,))
    yield cluster
    cluster.stop()


@pytest.mark.timeout(180)  # 200 MB are written to disk twice
def test_a_large_snapshot_is_sent_while_heartbeats_and_writes_go_on(cluster: Cluster) -> None:
    leader, behind = cluster.nodes[cluster.leader()], cluster.follower()
    cluster.kill(behind)
    for _ in range(100):
        assert leader.ask(do="write") == "acknowledged"
    assert leader.ask(do="snapshot") == ""
    leader.ask(do="watch")
    before = leader.ask(do="stats")

    cluster.start(behind)
    follower = cluster.nodes[behind]
    follower.ask(do="watch")
    slowest = 0.0
    give_up = time.monotonic() + WAIT_TIMEOUT
    while (seen := follower.ask(do="stats"))["last_snapshot_index"] == "0":
        assert time.monotonic() < give_up, seen
        slowest = max(slowest, timed(lambda: leader.ask(do="write", seconds=WAIT_TIMEOUT)))
    cluster.catch_up(behind)
    seen, goal = follower.ask(do="stats"), leader.ask(do="stats")

    print(f"{seen=} slowest write {slowest:.3f} s, leader grew by {goal['grown']}")
    assert int(seen["last_snapshot_index"]) >= int(before["last_snapshot_index"]) > 0
    assert (goal["state"], goal["term"]) == ("Leader", before["term"])
    assert seen["silence"] < LONGEST
    assert 0.0 < slowest < LONGEST
    assert goal["grown"] < MOST_GROWTH
    assert seen["grown"] < MOST_GROWTH
