"""Test how long a stopping server waits, so that the next release can get its state."""

import pytest

from raft.consensus.inbox_messages import ReportChanged
from raft.engine.releases.clean_stop import ask_to_stop, save_state
from raft.engine.releases.labels import SEALED
from raft.errors import PeerUnreachableError, SnapshotError
from raft.futures import SnapshotFuture
from raft.status.release_state import ReleaseReport
from raft.testing.script import servers
from tests.unit.fake_node import Fake, FakeCore

TIMEOUT, SEALED_TIMEOUT, LEADER_TIMEOUT = 1, 30, 4  # seconds
NEVER = float("inf")


class Stopping(FakeCore):
    def __init__(self, label="old", *, leads=False):
        super().__init__(release="old")
        self.release, self.began = self.features.release, self.runtime.now
        self.release.applied(label, "old", self.raft_log.last_index())
        self.own_release = ReleaseReport("old", "sealed" if label == SEALED else "active")
        self.inbox, self.main_exited = Fake(post=self.emit), self.runtime.event()
        self.leader_client.is_local_leader = lambda: leads and not self.waited()
        self.storage_error = None
        self.fsm.applying_since = None

    def waited(self):
        return round(self.runtime.now - self.began, 1)

    def ask(self, *, consent_at=NEVER, leader_lost_at=NEVER):
        def may_stop(_report):
            if self.runtime.now >= self.began + leader_lost_at:
                raise PeerUnreachableError("no leader is known")
            return self.runtime.now >= self.began + consent_at

        self.leader_client.may_stop = may_stop
        ask_to_stop(self, self.began)
        return self.waited()

    def save(self, seconds=0.5, *, shows_progress=False, failure=""):
        snapshotter, future = self.snapshotter, SnapshotFuture()

        def write():
            for _ in range(int(2 * seconds)):
                self.runtime.event().wait(0.5)
                snapshotter.written_bytes += shows_progress
            snapshotter.busy, snapshotter.failure = False, failure
            self.take_snapshot()
            if failure:
                future.fail(SnapshotError(failure))
            else:
                future.respond("id")

        def request(_future, **_):
            snapshotter.busy = True
            snapshotter.requests.append(future)
            self.runtime.spawn("snapshots", write)

        snapshotter.request = request
        if snapshotter.busy:
            request(future)
        save_state(self, future, self.began)
        return self.waited()


def test_a_server_announces_its_stop_and_waits_for_consent(caplog):
    node = Stopping()
    assert node.ask(consent_at=0.5) == 0.5
    assert (node.release.is_stopping, node.events, caplog.text) == (True, [ReportChanged()], "")


@pytest.mark.parametrize("leader_lost_at", [0, NEVER])
def test_a_server_of_an_open_release_gives_up_with_a_warning(caplog, leader_lost_at):
    assert Stopping().ask(leader_lost_at=leader_lost_at) == TIMEOUT
    assert "without a leader's consent" in caplog.text


def test_a_server_whose_sealed_state_is_needed_waits_much_longer(caplog):
    assert (Stopping(SEALED).ask(), caplog.text) == (SEALED_TIMEOUT, "")


@pytest.mark.parametrize(
    ("backlog", "applied", "seconds"),
    [(10, 3, 1.5 + TIMEOUT), (4, 100, 2 + TIMEOUT), (100, 100, SEALED_TIMEOUT)],
    ids=["stalls", "later entries", "too long"],
)
def test_a_server_waits_while_its_backlog_shrinks(backlog, applied, seconds):
    node = Stopping()
    node.state.last_log_index = lambda end=node.state.applied_index + backlog: end

    def apply():
        for _ in range(applied):
            node.runtime.event().wait(0.5)
            node.state.applied_index += 1

    node.runtime.spawn("fsm", apply)
    assert node.ask() == seconds


@pytest.mark.parametrize("cause", ["inherited", "standby"])
def test_a_server_that_cannot_pass_the_state_on_waits_no_longer(cause):
    node = Stopping(SEALED)
    node.release.is_inherited, node.fsm.standby = cause == "inherited", lambda: cause == "standby"
    assert node.ask() == TIMEOUT


def test_a_server_that_has_never_run_under_a_release_waits_for_no_leader():
    assert Stopping("").ask(leader_lost_at=0) == 0


def test_a_server_whose_stores_have_failed_waits_for_no_leader():
    node = Stopping()
    node.storage_error = OSError()
    assert node.ask(leader_lost_at=0) == 0


def test_a_non_voter_needs_no_consent():
    node = Stopping()
    node.membership.latest = servers("n2", nonvoters=["n1"])
    assert node.ask() == 0


def test_a_node_that_has_failed_waits_for_nothing():
    node = Stopping(SEALED)
    node.main_exited.set()
    assert node.ask() == node.save() == 0


@pytest.mark.parametrize(("unapplied", "seconds"), [(0, 0), (1, LEADER_TIMEOUT)])
def test_a_follower_needs_no_leader_if_its_log_ends_sealed(unapplied, seconds):
    node = Stopping(SEALED)
    node.state.applied_index -= unapplied
    assert node.ask(leader_lost_at=0) == seconds


def test_a_deposed_leader_waits_for_an_election_to_send_the_sealed_state():
    assert Stopping(SEALED, leads=True).ask(leader_lost_at=2) == 2 + LEADER_TIMEOUT


def test_the_time_of_a_sealed_snapshot_does_not_count_as_time_without_a_leader():
    node = Stopping(SEALED)
    node.snapshotter.busy = True
    assert node.ask(leader_lost_at=0) == SEALED_TIMEOUT


@pytest.mark.parametrize(
    ("label", "is_on_disk", "count"),
    [("", False, 0), ("old", False, 1), ("old", True, 0), (SEALED, True, 1)],
)
def test_a_stop_takes_the_snapshot_that_the_next_release_needs(label, is_on_disk, count):
    node = Stopping(label)
    node.fsm.persistent = object() if is_on_disk else None
    assert (node.save(), len(node.snapshotter.requests)) == (0.5 * count, count)


def test_a_state_machine_that_has_failed_is_not_saved():
    node = Stopping()
    node.fsm.restores.failure = OSError()
    assert (node.save(), node.snapshotter.requests) == (0, [])


def test_a_sealed_snapshot_in_progress_is_awaited_and_not_repeated():
    node = Stopping(SEALED)
    node.snapshotter.busy = True
    assert (node.save(5), len(node.snapshotter.requests)) == (5, 1)


@pytest.mark.parametrize(("shows_progress", "seconds"), [(True, 5), (False, TIMEOUT)])
def test_a_snapshot_may_outlast_the_timeout_only_while_it_writes(shows_progress, seconds, caplog):
    assert Stopping().save(5, shows_progress=shows_progress) == seconds
    assert ("outlasted" in caplog.text) != shows_progress


def test_a_failed_snapshot_at_the_stop_is_logged(caplog):
    node = Stopping()
    node.save(failure="no space")
    assert "no space" in caplog.text
