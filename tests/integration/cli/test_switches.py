"""Test what a deployment keeps on disk, and what an operator can get back from there."""

import json
import re
import shutil
from pathlib import Path

import pytest

from raft import ExactlyOnce
from raft.testing.cluster import wait_for
from tests.integration.cli.hosts import WAIT_TIMEOUT, Ledger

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
    return [node.query(b"", WAIT_TIMEOUT) for node in hosts.nodes.values()]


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

    hosts.read("n1", "could not keep the state from before a switch or restore")
    assert rows_of(hosts) == [hosts.acknowledged]


def test_a_crash_before_the_copy_only_delays_it(hosts):
    form(hosts, 1)
    deploy(hosts, "b")
    (path,) = wait_for(lambda: kept_states(hosts, "n1"), WAIT_TIMEOUT)
    hosts.crash("n1")
    Path(path).unlink()

    hosts.start("n1")

    wait_for(Path(path).exists, WAIT_TIMEOUT)


# ---- changed code under the old name ----


class Forgetful(Ledger):
    def snapshot(self):
        return b"[]"


class Fixed(Ledger):
    __module__ = Ledger.__module__  # as if the file had changed


class Counting(Ledger):
    def apply(self, log):
        super().apply(log)
        return len(self.rows)


class Doubling(Counting):
    __module__ = Ledger.__module__

    def apply(self, log):
        super().apply(log)
        return super().apply(log)


def test_edited_code_under_the_old_name_keeps_the_acknowledged_writes(hosts):
    class Longer(Ledger):
        def apply(self, log):
            self.rows.append(f"{log.data.decode()} at another price")

    form(hosts, 1)
    deploy(hosts, "b")
    hosts.write()

    deploy(hosts, "b", Longer)

    assert rows_of(hosts) == [hosts.acknowledged]
    hosts.succeed("n1", "raft doctor")


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("broken", ["a", "b"], ids=["first release", "later release"])
@pytest.mark.parametrize("is_fix_running", [False, True])
@pytest.mark.full(keep=2)
def test_the_steps_of_the_manual_get_forgotten_data_back(hosts, count, broken, is_fix_running):
    form(hosts, count)
    deploy(hosts, broken, Forgetful)
    for _ in range(2):  # so that both snapshots lack the data
        hosts.write()
        hosts.succeed("n1", "raft backup hourly.raft")
    deploy(hosts, broken, Fixed if is_fix_running else Forgetful)
    assert rows_of(hosts) == [[]] * count

    base = (kept_states(hosts, "n1") or ["n1/before-switch/start.raft"])[-1]
    last = json.loads(hosts.succeed("n1", "raft log --all --json").splitlines()[-1])["index"]
    hosts.succeed("n1", f"raft backup fixed.raft --from {base} --before {last + 1}")
    deploy(hosts, "fixed", Fixed)
    hosts.succeed("n1", "raft restore fixed.raft")

    assert rows_of(hosts) == [hosts.acknowledged] * count


def test_a_snapshot_that_restore_has_refused_at_the_start_is_reported(hosts):
    class Picky(Ledger):
        def restore(self, reader):
            super().restore(reader)
            assert len(self.rows) < 2

    form(hosts, 1, Picky)
    hosts.succeed("n1", "raft snapshot")
    hosts.write()
    hosts.succeed("n1", "raft snapshot")
    hosts.crash("n1")
    hosts.start("n1")

    hosts.read("n1", "restore() raised AssertionError")
    deploy(hosts, "fixed")
    assert "Nothing is wrong" in hosts.succeed("n1", "raft doctor")
    assert rows_of(hosts) == [hosts.acknowledged]


# ---- different results ----


@pytest.mark.parametrize("end", ["restore", "accept-results"])
def test_a_finding_and_the_right_state_outlast_switches(hosts, end):
    class Tripling(Doubling):  # so that there is no majority
        def apply(self, log):
            Counting.apply(self, log)
            return super().apply(log)

    codes = [Counting, Tripling, Doubling]
    form(hosts, 3, lambda: codes.pop(0)())
    hosts.read("n1", "had one result on n1, another on n2, another on n3")
    for release in "bc":
        deploy(hosts, release, Counting)
    assert rows_of(hosts) == [2 * hosts.acknowledged] * 3
    finding = hosts.read("n1", "had one result on n1, another on n2, another on n3")
    path = hosts.root / "n1" / re.search(r"before-switch/disputed\S+raft", finding)[0]
    hosts.crash("n3")
    hosts.read("n1", "had one result on n1, another on n2")

    hosts.succeed("n1", f"raft restore {path}" if end == "restore" else "raft accept-results")

    hosts.start("n3")
    hosts.succeed("n3", "raft ping")
    assert "Nothing is wrong" in hosts.succeed("n1", "raft doctor")
    assert rows_of(hosts) == [hosts.acknowledged * (1 if end == "restore" else 2)] * 3


def test_a_deployment_takes_the_state_of_the_majority_if_no_result_shows_a_difference(hosts):
    form(hosts, 3)
    hosts.nodes["n3"]._core.fsm_layers[-1].rows.clear()
    deploy(hosts, "b")

    assert rows_of(hosts) == [hosts.acknowledged] * 3
    assert list(hosts.root.glob("n3/before-switch/minority-*.raft"))


def test_a_host_keeps_its_own_state_through_a_rollback_if_there_is_no_majority(hosts):
    form(hosts, 3)
    hosts.nodes["n2"]._core.fsm_layers[-1].rows *= 2
    hosts.nodes["n3"]._core.fsm_layers[-1].rows.clear()
    deploy(hosts, "b")
    (own,) = hosts.root.glob("n1/before-switch/own-*.raft")
    deploy(hosts, "a")
    assert rows_of(hosts) == [[]] * 3

    hosts.succeed("n1", f"raft restore {own}")

    assert rows_of(hosts) == [hosts.acknowledged] * 3


# ---- recovery ----


class Unconfigured(Ledger):
    def apply(self, log):
        raise LookupError("settings are not configured")


@pytest.mark.parametrize("insists", [False, True])
def test_a_recovery_refuses_code_that_fails_a_completed_command(hosts, insists):
    hosts.check_out("a")  # the settings are no part of the code
    hosts.form()
    survivor = hosts.followers()[0]  # it has not acknowledged the write itself
    record = hosts.nodes[survivor]._core.fsm.checks.record
    wait_for(lambda: not record.has_unwritten(), WAIT_TIMEOUT)
    hosts.crash(*hosts.nodes)
    shutil.rmtree(hosts.root / survivor / "snapshots")  # one may have the write
    hosts.variables["RAFT_APP"] = f"{__name__}:Unconfigured"

    status, output = hosts.run(survivor, "raft recover --yes")

    assert status == 1
    assert re.search("settings are not configured.*succeeded on the node.*manage.py", output)
    if insists:
        Path(re.search(r"delete (\S+) and", output)[1]).unlink()
    else:
        hosts.variables.clear()
    hosts.succeed(survivor, "raft recover --yes")
    hosts.start(survivor)
    assert rows_of(hosts) == [[] if insists else hosts.acknowledged]


def test_a_recovery_warns_of_a_changed_result(hosts, caplog):
    hosts.form(1)
    hosts.crash("n1")
    hosts.variables["RAFT_APP"] = f"{__name__}:Counting"
    refusal = hosts.read("n1", "belongs to release", "raft recover --yes")
    hosts.release = re.search(r"again with RAFT_RELEASE=(\S+),", refusal)[1]

    output = hosts.succeed("n1", "raft recover --yes")

    assert "another result in the recovery" in output + caplog.text


def test_commands_on_a_follower_reach_the_leader_while_all_hosts_stand_by(hosts):
    hosts.check_out("a")
    hosts.form()
    hosts.crash(*hosts.members)
    hosts.check_out("b")
    hosts.start(*hosts.members)

    for name in hosts.members:
        hosts.read(name, "The cluster takes no writes, because its leader cannot", "raft status")
