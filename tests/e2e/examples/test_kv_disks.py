"""Test that the key-value example survives lost disks, with real processes."""

import json
import shutil
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from examples.kv.tour import Process, Tour, call, wait_for

pytestmark = pytest.mark.timeout(180)


@pytest.fixture
def tour(tmp_path: Path) -> Iterator[Tour]:
    tour = Tour(tmp_path)
    yield tour
    tour.stop()


def wipe(node: Process) -> None:
    node.kill()
    shutil.rmtree(node.folder / node.id)


def put(node: Process, key: str) -> None:
    wait_for("a write", lambda: call("PUT", f"{node.http}/kv/{key}", 1)[0] == 200)


def has_key(node: Process, key: str) -> bool:
    return call("GET", f"{node.http}/kv/{key}?consistent=1") == (200, 1)


def wait_until_restored(tour: Tour, node: Process) -> None:
    wait_for("the old data", partial(has_key, node, "before"))
    wait_for("readiness", lambda: (node.status() or {}).get("ready"))
    wait_for("three voters", lambda: tour.count_members() == 3)


def test_no_acknowledged_write_is_lost_when_each_disk_is_replaced(tour: Tour) -> None:
    tour.start_three()
    put(tour.nodes[0], "before")
    written = tour.writer.acknowledged
    tour.writer.start()

    for node in tour.nodes:
        goal = len(written) + 10
        wait_for("more writes", lambda goal=goal: len(written) > goal)
        wipe(node)
        node.start()
        wait_until_restored(tour, node)

    tour.writer.stop()
    assert tour.writer.failure is None
    for node in tour.nodes:
        wait_for("a consistent read", partial(has_key, node, "before"))
        assert written.items() <= call("GET", f"{node.http}/dump")[1]["values"].items()


def test_a_wiped_founder_waits_while_the_others_are_down(tour: Tour) -> None:
    tour.start_three()
    founder, *others = tour.nodes
    put(founder, "before")
    for node in others:
        wait_for("replication", partial(has_key, node, "before"))
    for node in others:
        node.kill()
    wipe(founder)
    (log := tour.folder / f"{founder.id}.log").unlink()

    founder.start()
    wait_for("a second refusal", lambda: log.read_text().count("cannot bootstrap") > len(others))
    for node in others:
        node.start()

    wait_until_restored(tour, founder)


def test_a_survivor_recovers_from_peers_json_and_the_others_join_it(tour: Tour) -> None:
    tour.start_three()
    *lost, survivor = tour.nodes
    put(survivor, "before")
    wait_for("replication", partial(has_key, survivor, "before"))
    survivor.kill()
    for node in lost:
        wipe(node)
    peers = tour.folder / survivor.id / "peers.json"
    peers.write_text(json.dumps([{"id": survivor.id, "address": survivor.raft}]))

    survivor.start()
    put(survivor, "after")
    assert not peers.exists()  # or the next start would recover again
    for node in lost:
        node.start()

    for node in lost:
        wait_until_restored(tour, node)
        wait_for("the new data", partial(has_key, node, "after"))


def test_bootstrap_without_join_creates_a_cluster_of_one(tour: Tour) -> None:
    founder = tour.nodes[0]
    founder.join = None

    founder.start()

    put(founder, "key")
