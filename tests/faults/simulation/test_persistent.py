"""Test the simulation of state machines on disk, the built-in ones and a user's own."""

import random
import re
import tempfile
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

from raft import PersistentFSM, StateMismatchError
from raft.engine.fsm.resuming import PersistentState
from raft.testing import Cluster, NotDeterministicError, check_interpreters
from raft.testing.fsm import RecordingFSM
from raft.testing.simulation.cluster import SimServer
from raftsqlite import SQLiteFSM
from tests.faults.simulation.campaign.faults import DiskFaults
from tests.faults.simulation.campaign.nemesis import Nemesis
from tests.faults.simulation.campaign.operations import Operations
from tests.faults.simulation.campaign.scenario import SeedFailedError, run_seed
from tests.faults.simulation.worlds import in_quick_cluster, occurs, simulate_eventfully

pytestmark = pytest.mark.timeout(120)

SCHEMA = ["create table items (name text unique, salt integer default (random()))"]


def discard_all_results(state: PersistentState, _snapshots: object) -> None:
    state._fsm.discard_results(1 << 60)
    state.store_position()


@pytest.mark.full
def test_a_run_with_lost_and_older_states_passes():
    missing = {"lose_state", "put_older_state_back"}
    for seed in range(40):
        result = run_seed(seed, 3, 15.0, about="persistent")
        assert result.acknowledged > 0
        missing -= {fault for fault, count in result.strikes.items() if count}
        if not missing:
            break

    assert not missing


def test_a_voter_that_is_promoted_just_after_its_wipe_counts():
    def story(cluster, leader):
        cluster.scheduler.sleep(1.0)  # until all servers have recorded each other's incarnations
        victim = next(server for server in cluster.live_servers() if server is not leader)
        operations = Operations(cluster)
        choices = [1, 1, 0]  # demote the server, wipe it, and promote it without waiting
        operations._scheduler = SimpleNamespace(pick=lambda _: choices.pop(0), note=print)

        def wipe_after_late_contact():
            cluster.network.heal()
            cluster.scheduler.sleep(2.0)  # the leader hears the incarnation that is about to end
            cluster.cut_off([victim])
            SimServer.reset_disk(victim)

        cluster.cut_off([victim])
        victim.restart_with_data_loss()
        with patch.object(victim, "reset_disk", wipe_after_late_contact):
            assert operations.rebuild(victim)
        cluster.network.heal()
        cluster.scheduler.sleep(3.0)  # the leader hears the new incarnation
        cluster.wait_for(lambda: counts(leader, victim), 10, "the vote of the rebuilt server")
        DiskFaults(cluster, lambda: True).repair()
        return operations.lost(), choices

    def counts(leader, server):
        return next(peer.counts for peer in leader.node.peers() if peer.id == server.id)

    assert in_quick_cluster(story) == ([], [])


@pytest.mark.parametrize(
    ("method", "broken", "fault", "message"),
    [
        (
            "covers",
            lambda *_: True,
            "lose_state",
            "refused its own state|holds \\d+ commands|stale read",
        ),
        ("migrate", lambda *_: None, "deploy_migration", "missed the migration"),
        ("before_snapshot", discard_all_results, "crash_in_snapshot", "which it has discarded"),
    ],
)
@pytest.mark.full
def test_a_node_that_breaks_the_contract_fails_a_seed(monkeypatch, method, broken, fault, message):
    monkeypatch.setattr(PersistentState, method, broken)
    # Inject only the fault that reveals the breach, so that most seeds do.
    monkeypatch.setattr(Nemesis, "_inject", lambda self, _: getattr(self._groups[0], fault)())

    def is_reported(seed):
        try:
            run_seed(2 * seed + 1, 3, 6.0, about="persistent")  # odd seeds have sessions
        except SeedFailedError as error:
            if error.found_by == "crash" and not re.search(message, str(error)):
                raise
            return re.search(message, str(error))  # another checker may have been first
        return False

    assert occurs(is_reported, 1, within=40)


# ---- a user's machine ----


def insert(db: Any, command: bytes) -> int:
    return db["items"].insert({"name": command.decode()}).last_pk


def insert_own_random(db: Any, command: bytes) -> None:
    db["items"].insert({"name": str(random.random())})


def in_new_folder(parent: Path, apply: Any = insert) -> SQLiteFSM:
    return SQLiteFSM(tempfile.mkdtemp(dir=parent), apply, migrations=SCHEMA)


def names(rng: random.Random) -> bytes:
    return b"%d" % rng.randrange(50)


class OnePosition(RecordingFSM, PersistentFSM):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path

    def load_position(self) -> str | None:
        return self._path.read_text() if self._path.exists() else None

    def store_position(self, position: str) -> None:
        self._path.write_text(position)


def test_a_machine_on_sqlite_can_be_simulated(tmp_path):
    simulate_eventfully(partial(in_new_folder, tmp_path), names, seconds=3.0)


def test_a_machine_on_sqlite_with_its_own_randomness_is_caught(tmp_path):
    with pytest.raises(NotDeterministicError, match="the state of two interpreters"):
        check_interpreters(partial(in_new_folder, tmp_path, insert_own_random), names)


def test_replicas_that_would_share_their_files_are_refused(tmp_path):
    with pytest.raises(StateMismatchError, match="a new folder in every call"):
        check_interpreters(partial(OnePosition, tmp_path / "position"), names)


def test_a_machine_on_sqlite_runs_in_a_test_cluster(tmp_path):
    with Cluster(3, make_fsm=lambda: in_new_folder(tmp_path)) as cluster:
        leader = cluster.leader()
        assert leader.node.call(b"one") == 1
        before = cluster.assert_same_state()

        cluster.restart(leader)

        assert cluster.assert_same_state() == before
