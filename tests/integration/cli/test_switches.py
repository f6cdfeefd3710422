"""Test what a deployment keeps on disk, and what an operator can get back from there."""

import json
from pathlib import Path

import pytest

from raft import ExactlyOnce
from raft.testing.cluster import wait_for
from tests.integration.cli.hosts import PATIENCE, Ledger

pytestmark = pytest.mark.slow


class Dropping(Ledger):
    def restore(self, reader):
        reader.read()
        self.rows = []


def form(hosts, count, code=Ledger):
    hosts.release, hosts.make_fsm = "a", lambda: ExactlyOnce(code())
    hosts.form(count)


def deploy(hosts, release, code=Ledger):
    hosts.release, hosts.make_fsm = release, lambda: ExactlyOnce(code())
    for name in list(hosts.nodes):
        hosts.stop(name)
        hosts.start(name)
        hosts.succeed(name, "raft ping")


def kept_states(hosts, name):
    return json.loads(hosts.succeed(name, "raft status --json")).get("kept_states", [])


def rows_of(hosts):
    return [node.query(b"", PATIENCE) for node in hosts.nodes.values()]


@pytest.mark.parametrize("count", [1, 3])
def test_the_data_that_a_release_has_dropped_is_restored_from_the_kept_state(hosts, count):
    form(hosts, count)
    deploy(hosts, "b", Dropping)
    deploy(hosts, "c")
    assert rows_of(hosts) == [[]] * count

    path = kept_states(hosts, "n1")[0]
    hosts.read("n1", f"state from before a switch: {path}", "raft status")
    hosts.succeed("n1", f"raft restore {path}")

    assert rows_of(hosts) == [hosts.acknowledged] * count


def test_three_switches_are_kept_and_a_restart_is_none(hosts):
    form(hosts, 1)
    for release in ("b", "team/c", "d", "d", "e", "e", "e"):
        deploy(hosts, release)

    paths = list(map(Path, kept_states(hosts, "n1")))
    assert [path.stem.partition("-")[2] for path in paths] == ["b", "team_c", "d"]
    assert set(paths[0].parent.iterdir()) == set(paths)


def test_a_state_that_cannot_be_kept_is_reported_and_stops_nothing(hosts):
    (hosts.root / "n1").mkdir(0o700)
    (hosts.root / "n1/before-switch").touch()
    form(hosts, 1)
    deploy(hosts, "b")

    hosts.read("n1", "could not keep the state from before the last switch")
    assert rows_of(hosts) == [hosts.acknowledged]


def test_a_crash_before_the_copy_only_delays_it(hosts):
    form(hosts, 1)
    deploy(hosts, "b")
    (path,) = wait_for(lambda: kept_states(hosts, "n1"), PATIENCE)
    hosts.crash("n1")
    Path(path).unlink()

    hosts.start("n1")

    wait_for(Path(path).exists, PATIENCE)
