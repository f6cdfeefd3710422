"""Test `Config.release`: each command is applied by one release, whatever a deployment meets."""

import io
import json
import time
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import pytest

from raft import (
    Config,
    Configuration,
    InvalidConfigError,
    NotAppliedError,
    NotLeaderError,
    TooOldError,
    VersionedFSM,
    recover_cluster,
    validate_config,
)
from raft.backup import take_and_open_snapshot
from raft.engine.releases import object_readers
from raft.engine.releases.labels import LABEL_PREFIX, SEALED
from raft.errors import RemoteError
from raft.futures import Future
from raft.messages import RelayRequest, RPCHeader
from raft.sessions import ExactlyOnce
from raft.shared import SharedMachine
from raft.testing import cluster as rig
from raft.testing.cluster import Cluster, wait_for
from tests.integration.cluster.helpers import (
    HEARTBEAT,
    WAIT_TIMEOUT,
    setting,
    stays_so,
)
from tests.integration.cluster.releases import Journal, Site, findings, running, state_of, unwrapped

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _standby_hosts_only_relay(monkeypatch):
    """As under `raft serve`, with either clock. `test_following.py` has the other kind."""
    monkeypatch.setattr(object_readers, "shares_process", lambda _: False)


def in_background(work):
    future = Future()
    rig._runtime.spawn("caller", lambda: future.respond(work()))
    return lambda: wait_for(future.done) and future.result()


# ---- deployments ----


@pytest.mark.parametrize("wrap", [ExactlyOnce, unwrapped])
@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_a_deployment_and_a_rollback_change_no_result(count, wrap):
    with running(count, wrap=wrap) as site:
        for name in "ba":
            site.roll_out(name)
            site.await_states(*["active"] * count)
            assert site.write() == name


def test_the_cluster_switches_at_the_second_of_three_hosts():
    with running() as site:
        n1, n2, n3 = site
        site.roll_out("b", [n1])
        assert site.write(n1) == "a"
        leader = site.cluster.leader()
        wait_for(lambda: "stands by with release b. Finish the deployment" in findings(leader))
        assert n1.node.stats().items() >= {"release": "b", "release_state": "standby"}.items()
        assert leader.node.stats()["releases"] == "n1 b standby; n2 a active; n3 a active"

        site.deploy(n2, "b")

        site.await_states("active", "active", "standby")  # even before the first command of b
        assert [site.write(n2), site.write(n3)] == ["b", "b"]


def test_the_first_host_can_be_rolled_back():
    with running() as site:
        for name in "ba":
            site.roll_out(name, [site.cluster["n1"]])
        site.await_states("active", "active", "active")
        assert {code for _, code in site.acknowledged} == {"a"}


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize("count", [1, 3, 5])
def test_all_hosts_stop_and_start_with_new_code(count, at_once):
    with running(count) as site:
        for member in site if at_once else ():
            member.node.shutdown()
        for member in site:
            site.cluster.stop(member)
        for member in site:
            site.deploy(member, "b")
        assert site.write() == "b"


def test_a_stopping_leader_does_not_count_on_a_voter_that_has_just_gone():
    with running() as site:
        leader, (gone, last) = site.cluster.leader(), site.cluster.followers()
        wait_for(lambda: leader.node.stats()["releases"].count("active") == 3)
        site.crash(gone)
        site.cluster.stop(leader)
        site.cluster.stop(last)
        for member in site:
            site.deploy(member, "b")
        assert site.write() == "b"


def test_a_clean_stop_calls_snapshot_once():
    with running(1) as site:
        (member,) = site
        wait_for(lambda: member.fsm.fsm.snapshots == 1)
        site.cluster.stop(member)
        assert member.fsm.fsm.snapshots == 2


def test_of_three_releases_one_applies():
    with running() as site:
        n1, n2, n3 = site
        site.roll_out("b", [n1])
        site.roll_out("c", [n2])
        assert [site.write(member) for member in site] == ["a"] * 3
        with pytest.raises(NotAppliedError, match="only voter that has the current state"):
            n3.node.remove_server("n3").result(WAIT_TIMEOUT)
        site.roll_out("c", [n3])
        site.await_states("standby", "active", "active")


@pytest.mark.parametrize("trailing_logs", [0, 100])
@pytest.mark.parametrize("leader", ["n1", "n2"])
def test_one_host_does_not_switch_the_release_while_another_is_down(leader, trailing_logs):
    with running(trailing_logs=trailing_logs) as site:
        n1, n2, n3 = site
        site.crash(n3)
        site.write(n2)
        site.cluster.stop(n1)
        wait_for(lambda: not n2.node.leader_with_id()[1])
        if leader == "n1":
            slow = {"heartbeat_timeout": 8 * HEARTBEAT, "election_timeout": 8 * HEARTBEAT}
            n2.node.reload_config(replace(n2.node.reloadable_config(), **slow))
        else:
            n1.config.heartbeat_timeout = n1.config.election_timeout = 8 * HEARTBEAT

        site.roll_out("b", [n1])

        site.await_states("standby", "active")
        assert {code for _, code in site.acknowledged} == {"a"}
        site.roll_out("b", [n2])
        assert site.write() == "b"


@pytest.mark.parametrize("way_out", ["a", "b"])
def test_without_a_majority_commands_wait_for_one_or_for_the_sealed_release(way_out):
    with running() as site:
        n1, n2, n3 = site
        site.roll_out("b", [n1])
        site.roll_out("c", [n2])
        site.deploy(n3, "d")

        advice = "Deploy one release on 2 voters, or release a on one"
        wait_for(lambda: any(advice in findings(each) for each in site))
        site.await_states("sealed", "sealed", "sealed")
        with pytest.raises(NotAppliedError, match="n1 runs release b; n2 runs release c"):
            site.cluster.leader().node.apply(b"never").result(3 * WAIT_TIMEOUT)

        site.deploy(n3, way_out)
        assert site.write() == way_out


def test_a_queued_demotion_of_the_last_host_of_the_open_release_passes_its_state_on():
    with running(1) as site:
        node, n2 = site.cluster["n1"].node, site.cluster.add()
        site.deploy(n2, "b")
        node.add_nonvoter(n2.id, n2.address).result(WAIT_TIMEOUT)
        node.add_voter(n2.id, n2.address)

        node.demote_voter("n1").result(WAIT_TIMEOUT)

        site.await_states("standby", "active")
        assert site.write(n2) == "b"


def test_a_queued_demotion_does_not_take_the_last_vote_of_the_open_release():
    class Unreadable(Journal):
        def restore(self, reader):
            raise ValueError("unknown format")

    with running(1) as site:
        node, n2 = site.cluster["n1"].node, site.cluster.add()
        site.deploy(n2, "b", Unreadable)
        node.add_nonvoter(n2.id, n2.address).result(WAIT_TIMEOUT)
        node.add_voter(n2.id, n2.address)

        def is_refused_for_the_state():
            # While a stall makes n2 look unreachable, the reason is the quorum instead.
            with pytest.raises(NotAppliedError) as refusal:
                node.demote_voter("n1").result(WAIT_TIMEOUT)
            return "only voter that has the current state" in str(refusal.value)

        wait_for(is_refused_for_the_state)
        assert site.write() == "a"


def test_a_host_that_was_down_and_a_new_one_get_a_snapshot():
    with running() as site:
        n1, n2, n3 = site
        site.crash(n3)
        site.roll_out("b", [n1, n2, n3])
        n4 = site.cluster.add()
        site.deploy(n4, "b")
        site.cluster.leader().node.add_nonvoter(n4.id, n4.address).result(WAIT_TIMEOUT)
        site.await_states(*["active"] * 4)


@pytest.mark.parametrize("wrap", [ExactlyOnce, unwrapped])
def test_a_cluster_adopts_releases_and_drops_them(wrap):
    with running(name="", wrap=wrap) as site:
        n1, n2, n3 = site
        site.roll_out("a", [n1, n2])
        site.await_states("pending", "pending", None)
        site.roll_out("a", [n3])
        site.await_states("active", "active", "active")
        site.roll_out("b")

        for _ in range(2):
            site.roll_out("", code="b")
            site.await_states(None, None, None)
        _, reader = n1.node.snapshot().open()
        assert not reader.read().startswith(LABEL_PREFIX)


def test_a_server_that_never_had_a_name_stands_by_until_releases_are_turned_off():
    with running(wrap=unwrapped, trailing_logs=0) as site:
        old, leader, n4 = list(site), site.cluster.leader().node, site.cluster.add()
        leader.snapshot().result(WAIT_TIMEOUT)
        n4.stable.set(b"HadRelease", b"")  # `add` has started it with the name
        site.deploy(n4, "", code="a")
        leader.add_nonvoter(n4.id, n4.address).result(WAIT_TIMEOUT)
        wait_for(n4.snapshots.list)
        site.roll_out("", [n4, *old], code="a")
        site.await_states(None, None, None, None)


@pytest.mark.parametrize("name", ["auto", "two words", "-", "ü", "x" * 129, 7])
def test_a_bad_name_is_refused(name):
    with pytest.raises(InvalidConfigError, match=r"Leave it empty|must be a string"):
        validate_config(Config("n1", release=name))


# ---- servers without application code ----


class OwnSharedMachine(SharedMachine):
    """A subclass is application code."""


@contextmanager
def sharing(kind):
    with Cluster(3, make_fsm=kind, configure=setting(release="a")) as cluster:
        yield Site(cluster, lambda _: SharedMachine())


def test_the_shared_parts_alone_ignore_the_name():
    with sharing(SharedMachine) as site:
        crash_into(site, "b")
        wait_for(lambda: all(member.node.is_ready() for member in site))
        site.await_states(None, None, None)


@pytest.mark.parametrize("end", ["crash", "stop", "restart"])
def test_the_shared_parts_alone_leave_the_releases_that_0_4_0_has_adopted(end):
    with sharing(OwnSharedMachine) as site:
        site.await_states("active", "active", "active")
        if end == "crash":
            site.crash(*site)
        for member in site if end == "stop" else ():
            site.cluster.stop(member)
        for member in site:
            member.stable.set(b"HadRelease", b"1")
            site.deploy(member, f"name-of-{member.id}")
            assert state_of(member) != "standby"
        site.await_states(None, None, None)


def test_a_server_that_has_lost_its_application_leaves_the_commands_to_their_release():
    with sharing(OwnSharedMachine) as site:
        site.await_states("active", "active", "active")
        site.deploy(site.cluster["n1"], "b")
        site.await_states("standby", "active", "active")
        site.deploy(site.cluster["n2"], "b")
        site.await_states(None, None, "pending")


# ---- crashes ----


def test_a_host_that_crashes_after_the_installation_stands_by():
    with running() as site:
        n1, *_ = site
        site.crash(n1)
        site.roll_out("b", [n1])
        site.await_states("standby", "active", "active")


@pytest.mark.parametrize("host", ["n1", "n2", "n3"])
def test_after_all_hosts_crash_the_named_release_runs_once_on_any_host(host):
    with running() as site:
        site.crash(*site)
        for member in site:
            site.deploy(member, "b")
        site.cluster.followers()
        wait_for(lambda: all("Run a once more on one host" in findings(each) for each in site))
        assert not any(member.node.is_ready() for member in site)

        site.deploy(site.cluster[host], "a")

        wait_for(lambda: site.write() == "b")


def crash_into(site, name):
    site.crash(*site)
    for member in site:
        site.deploy(member, name)
    site.cluster.followers()


def test_the_named_release_hands_the_state_over_even_if_it_is_stopped_at_once():
    with running() as site:
        crash_into(site, "b")
        wait_for(lambda: len({member.node._core.release_report().needs for member in site}) == 1)
        (host, _), transport = site.cluster.followers(), site.cluster.leader().transport
        send = transport.timeout_now  # delayed, so that the host asks a leader that stands by
        transport.timeout_now = lambda *args: time.sleep(0.8 * HEARTBEAT) or send(*args)
        site.deploy(host, "a")
        release = host.node._core.features.release
        site.deploy(host, "b")
        assert release.label == SEALED  # or b could follow only if the stop's snapshot is complete
        assert site.write() == "b"


def test_of_servers_that_all_stand_by_the_one_with_the_newest_snapshot_leads():
    with running() as site:
        n1, n2, n3 = site
        wait_for(lambda: all(member.snapshots.list() for member in site))
        site.write(n3)
        n3.node.snapshot().result(WAIT_TIMEOUT)
        # With a longer log than a candidate's, n3 would campaign, and need no handover.
        wait_for(lambda: len({member.node.last_index() for member in site}) == 1)
        n3.config.heartbeat_timeout = n3.config.election_timeout = 20 * HEARTBEAT
        crash_into(site, "b")
        wait_for(lambda: len({member.snapshots.list()[0].index for member in site}) == 1)
        site.deploy(n1, "a")
        wait_for(lambda: site.write(n2) == "b")


def test_the_only_host_refuses_new_code_after_a_crash_and_names_the_way_out():
    with running(1) as site:
        (member,) = site
        member.node.snapshot().result(WAIT_TIMEOUT)
        site.write()
        site.crash(member)
        with pytest.raises(TooOldError, match="present code once with RAFT_RELEASE=a"):
            site.deploy(member, "b")
        site.roll_out("a")
        site.roll_out("b")


def test_a_stop_without_a_majority_warns_that_it_cannot_seal(caplog):
    with running() as site:
        n1, n2, n3 = site
        site.crash(n1, n2)
        site.cluster.stop(n3)
    assert "may have to run once more release=a" in caplog.text


def test_a_switch_resumes_after_a_power_cut():
    with running() as site:
        n1, n2, n3 = site
        site.roll_out("b", [n1])
        site.deploy(n2, "b")
        wait_for(lambda: state_of(n3) != "active")
        site.crash(*site)
        for member in site:
            site.cluster.restart(member)
        site.await_states("active", "active", "standby")


# ---- code that fails, or is slow ----


class Picky(Journal):
    limit = 0

    def restore(self, reader):
        super().restore(reader)
        if len(self.rows) > self.limit:
            raise ValueError("too many rows")


def test_a_failing_restore_stops_the_first_host():
    with running() as site:
        n1, n2, _ = site
        with pytest.raises(
            TooOldError, match=r"release b cannot take .*too many rows.*or release a"
        ):
            site.deploy(n1, "b", Picky)
        assert site.write(n2) == "a"
        site.roll_out("a", [n1])


class CannotSave(Journal):
    def snapshot(self):
        raise TypeError("not JSON")


class CannotReadItself(Journal):
    def snapshot(self):
        return b"version 2" + super().snapshot()


class Appending(Journal):
    def restore(self, reader):
        self.rows += json.loads(reader.read())


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize(
    ("kind", "reason"),
    [(CannotSave, "not JSON"), (CannotReadItself, "its own snapshot"), (Appending, "replace it")],
)
def test_a_release_that_cannot_pass_the_state_on_stops_the_first_host(count, kind, reason):
    with running(count) as site:
        n1, *_ = site
        for _ in range(2):  # the service restarts it
            with pytest.raises(TooOldError, match=f"release b cannot take .*{reason}"):
                site.deploy(n1, "b", kind)
        site.roll_out("a", [n1])


def test_the_open_release_starts_although_its_snapshot_is_broken():
    with running(1) as site:
        site.roll_out("a", kind=type("Edited", (CannotSave,), {"__module__": rig.__name__}))


def test_the_rehearsal_leaves_no_trace_in_the_state():
    lossy = type("Lossy", (Journal,), {"snapshot": lambda _: b"[]"})
    with running(1) as site:
        site.roll_out("b", kind=lossy)


@pytest.mark.parametrize(("name", "is_rehearsed"), [("b", False), ("c", True)])
def test_the_last_host_does_not_rehearse_the_release_that_has_taken_over(name, is_rehearsed):
    class Counting(Journal):
        restores = 0

        def restore(self, reader):
            Counting.restores += 1
            super().restore(reader)

    with running() as site:
        n1, n2, n3 = site
        site.roll_out("b", [n1, n2])
        site.await_states("active", "active", "standby")

        site.deploy(n3, name, Counting)

        assert (Counting.restores > 1) == is_rehearsed
        assert site.write(n3) == "b"


def test_the_old_release_reopens_if_restore_fails_only_at_the_switch():
    picky = type("Picky", (Picky,), {"limit": 2})
    with running() as site:
        n1, n2, n3 = site
        site.roll_out("b", [n1], kind=picky)
        site.cluster.stop(n2)
        site.write()
        site.deploy(n2, "b", picky)
        wait_for(lambda: "too many rows" in findings(n3) and state_of(n3) == "active")
        assert [site.write(member) for member in site] == ["a"] * 3
        site.roll_out("fixed")
        assert site.write() == "fixed"


def test_the_old_release_reopens_if_its_snapshot_fails_and_tries_again():
    with running() as site:
        n1, n2, n3 = site
        n3.fsm.fsm.snapshot = lambda: 1 / 0
        site.roll_out("b", [n1])
        site.deploy(n2, "b")
        stays_so(site.cluster, "the rollout waits", 10 * HEARTBEAT, lambda: not n2.node.is_ready())
        wait_for(lambda: "switch to release b has failed" in findings(n3))
        assert site.write() == "a"
        del n3.fsm.fsm.snapshot
        wait_for(lambda: state_of(n1) == "active", 30)


@pytest.mark.parametrize("shows_progress", [True, False])
def test_a_slow_switch_is_given_up_only_without_progress(shows_progress, caplog):
    restores = []

    class Slow(Journal):
        def restore(self, reader):
            if len(self.watches) < 2:  # the rehearsal
                return self.watches.append(Future())
            restores.append(self)
            data = b"" if shows_progress else reader.read()
            for _ in range(10):
                data += reader.read(70_000)
                time.sleep(4 * HEARTBEAT)
            self.rows = json.loads(data + reader.read())

    with running() as site:
        n1, n2, n3 = site
        site.acknowledged.append(n3.node.call(b"x" * 700_000))
        site.roll_out("b", [n1], kind=Slow)
        site.deploy(n2, "b", Slow)
        wait_for(lambda: state_of(n1) == "active", 30)
        assert ("made no progress" in caplog.text) is not shows_progress
        assert len(restores) == (2 if shows_progress else 4)


@pytest.mark.parametrize("count", [1, 3])
def test_a_stop_waits_for_a_slow_snapshot_of_sealed_state_and_hands_it_over(count):
    with running(count, shutdown_timeout=2 * HEARTBEAT) as site:
        *others, last = site
        for member, name in zip(others, "bc", strict=False):
            site.roll_out(name, [member])
        snapshot = last.fsm.fsm.snapshot
        last.fsm.fsm.snapshot = lambda: time.sleep(20 * HEARTBEAT) or snapshot()

        site.cluster.stop(last)

        site.deploy(others[-1] if others else last, "b")
        assert site.write() == "b"


def test_a_stop_does_not_wait_long_for_a_voter_that_cannot_store_the_sealed_state():
    with running() as site:
        n1, n2, n3 = site
        site.roll_out("b", [n1])
        site.roll_out("c", [n2])
        n1.snapshots.create = lambda *_, **__: 1 / 0

        n3.node.shutdown().result(60 * HEARTBEAT)

        del n1.snapshots.create
        site.roll_out("c", [n3])


def test_a_lower_version_of_the_machine_refuses_to_start():
    class Versioned(Journal, VersionedFSM):
        version, used = 1, 0

        def use_version(self, version):
            self.used = version

    with running() as site:
        n1, *_ = site
        site.roll_out("b", kind=Versioned)
        wait_for(lambda: n1.fsm.fsm.used == 1)
        with pytest.raises(TooOldError, match="needs version 1"):
            site.deploy(n1, "a")


# ---- standing by ----


@contextmanager
def standing_by(**options):
    with running(**options) as site:
        site.roll_out("b", [site.cluster["n1"]])
        yield site, site.cluster["n1"].node


def test_a_standby_node_serves_nothing_from_its_own_state():
    with standing_by() as (site, node):
        site.write(site.cluster["n2"])
        assert node.query(b"", is_consistent=False) == site.acknowledged
        with pytest.raises(KeyError, match="a"):
            node.call(b"raise")
        assert isinstance(node.apply(b"x").exception(WAIT_TIMEOUT), NotLeaderError)
        for future in (node.read_barrier(), node.snapshot()):
            with pytest.raises(NotAppliedError, match=r"stands by.*on the host of n"):
                future.result(WAIT_TIMEOUT)


def test_a_relayed_query_waits_for_the_state_machine_of_the_leader():
    with standing_by() as (site, node):
        leader = site.cluster.leader()
        (follower,) = [each for each in site if each.node not in (node, leader.node)]
        apply = leader.fsm.fsm.apply
        leader.fsm.fsm.apply = lambda log: time.sleep(HEARTBEAT) or apply(log)
        for _ in range(3):
            site.write(follower)
        assert node.query(b"") == site.acknowledged


def test_a_non_voter_relays_too():
    with standing_by() as (site, _):
        site.cluster.leader().node.demote_voter("n1").result(WAIT_TIMEOUT)
        assert site.write(site.cluster["n1"]) == "a"


def test_an_operation_id_keeps_its_result_across_releases():
    with standing_by() as (site, node):
        site.acknowledged.append(node.call(b"once", operation_id="k"))
        site.roll_out("b")
        assert site.cluster["n2"].node.call(b"once", operation_id="k") == ["once", "a"]


def test_deferred_queries_outlast_a_switch():
    with standing_by() as (site, _):
        n1, n2, n3 = site
        waits = [in_background(partial(each.node.query, b"watch", None)) for each in (n1, n3)]
        site.deploy(n2, "b")
        wait_for(lambda: len(n1.fsm.fsm.watches + n2.fsm.fsm.watches) >= 2)
        site.write()
        assert [wait() for wait in waits] == [site.acknowledged[-1]] * 2


def test_a_standby_node_compacts_its_log():
    with standing_by(snapshot_threshold=10, snapshot_interval=HEARTBEAT, trailing_logs=5) as (
        site,
        node,
    ):
        for _ in range(100):
            site.write()
        wait_for(lambda: site.cluster["n1"].logs.first_index() > 80)
        stays_so(site.cluster, "readiness", 3 * HEARTBEAT, node.is_ready)


def test_a_broken_transfer_does_not_hide_that_an_earlier_snapshot_was_never_restored():
    with standing_by() as (site, node):
        n1, leader, attempts = site.cluster["n1"], site.cluster.leader().node, []
        meta, _ = leader.snapshot().open()
        wait_for(lambda: node._core.state.published().last_snapshot.index == meta.index)
        n1.snapshots.create = lambda *_, **__: attempts.append(1) or 1 / 0
        site.write()
        leader.snapshot().result(WAIT_TIMEOUT)
        wait_for(lambda: attempts)
        stays_so(site.cluster, "readiness", HEARTBEAT, node.is_ready)
        site.cluster.stop(n1)
        del n1.snapshots.create

        n1.config.no_snapshot_restore_on_start = True
        site.roll_out("a", [n1])


def test_the_leader_checks_the_sender_of_relayed_commands():
    with standing_by() as (site, _):
        leader = site.cluster.leader()
        send = partial(site.cluster["n1"].transport.forward, leader.id, leader.address)
        header, commands = site.cluster["n1"].node._core.header, ((b"call/n2/x", b"forged"),)
        first = partial(RelayRequest, channel=b"c", sequence=1)
        assert "does not name n1" in send(first(header, commands)).reason
        with pytest.raises(RemoteError, match="has dropped"):
            send(first(header, commands))
        with pytest.raises(RemoteError, match="not a member"):
            send(first(RPCHeader("n9", "n9:1"), (), queries=((b"1", b""),)))


# ---- backups and recovery ----


@pytest.mark.parametrize("has_label", [False, True])
def test_a_later_release_restores_a_backup_or_a_snapshot(has_label):
    with running() as site:
        node = site.cluster["n1"].node
        meta, reader = node.snapshot().open() if has_label else take_and_open_snapshot(node)
        data = reader.read()
        assert data.startswith(LABEL_PREFIX) is has_label
        site.roll_out("b")
        site.roll_out("c", [site.cluster["n1"]])

        site.cluster.leader().node.restore(meta, io.BytesIO(data))

        del site.acknowledged[1:]
        assert site.write() == "b"
        site.await_states("standby", "active", "active")


@pytest.mark.real_time
def test_a_recovery_needs_the_release_of_the_log_and_then_any_may_start():
    with running() as site:
        n1, *_ = site
        site.crash(*site)

        def recover(name):
            stores, alone = (n1.logs, n1.stable, n1.snapshots), Configuration([n1.server()])
            fsm = ExactlyOnce(Journal(name))
            recover_cluster(Config("n1", release=name), fsm, *stores, alone)

        with pytest.raises(TooOldError, match="belongs to release a"):
            recover("b")
        recover("a")
        site.roll_out("b", [n1])
