"""Test that a program which has never heard of releases keeps its writes through edits."""

import re
import shutil
import signal
from contextlib import ExitStack

import pytest

from tests.support.hosts import wait_for
from tests.support.key_value_hosts import KeyValueHosts

full = pytest.mark.full

VIEW = {"page": "2"}
# This edit would change the writes 1 to 3 in a replay, and changes no later one.
APPLY = {"value": "value if value > 3 else -value"}
CHANGED = {"k1": -1, "k2": -2, "k3": -3}
SETTINGS = {"imports": "import settings", "value": "min(value, settings.LIMIT)", "one_file": False}
RECOVER = "raft.recover_cluster(config, Store(), *stores, members)"
EDITS = [pytest.param(VIEW, id="view", marks=full), pytest.param(APPLY, id="apply")]


@pytest.fixture
def make_hosts(tmp_path):
    with ExitStack() as stack:
        yield lambda *count, **code: stack.enter_context(KeyValueHosts(tmp_path, *count, **code))


def started(hosts):
    hosts.start()
    hosts.put(3)
    return hosts


def check_service(hosts):
    hosts.put()
    hosts.wait_for_data()


def write_local_settings(hosts):
    for name in hosts.names:
        hosts.write(name, "settings.py", "LIMIT = 1000\nfrom local_settings import *\n")
        hosts.write(name, "local_settings.py", f"ALLOWED_HOSTS = [{name!r}]\n")


def way_out(message):
    return {"RAFT_RELEASE": re.search(r"RAFT_RELEASE=([\w+.]+\w)", message)[1]}


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize(
    ("count", "number"),
    [
        (1, signal.SIGTERM),
        pytest.param(3, signal.SIGTERM, marks=full),
        pytest.param(1, signal.SIGINT, marks=full),
        pytest.param(3, signal.SIGINT, marks=full),
    ],
)
def test_edited_code_follows_a_signal_without_a_handler(make_hosts, count, number, edit):
    hosts = started(make_hosts(count))

    assert hosts.stop(number) == [-number] * count
    hosts.install(**edit)
    hosts.start()

    check_service(hosts)


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("waits", [False, pytest.param(True, marks=full)])
def test_a_rolling_restart_keeps_all_writes(make_hosts, waits, edit):
    hosts = started(make_hosts(3))

    for name in hosts.names:
        hosts.stop(signal.SIGTERM, name)
        hosts.install(name, **edit)
        hosts.start(name)
        if waits:
            wait_for(lambda name=name: hosts.get(name)["ready"], "readiness")
            hosts.put()

    check_service(hosts)


@full
def test_a_power_cut_in_the_rollout_of_a_view_needs_no_operator(make_hosts):
    hosts = started(make_hosts(3, open_node=True))
    hosts.install(**VIEW)
    hosts.stop(signal.SIGTERM, "n1")
    hosts.start("n1")
    hosts.put()

    hosts.stop(signal.SIGKILL)
    hosts.start()

    check_service(hosts)


@full
def test_a_host_follows_its_crash_after_a_package_was_patched(make_hosts):
    hosts = make_hosts(3, imports="import webkit", open_node=True)
    hosts.install_package("3.1.2")
    started(hosts).install_package("3.1.3")

    hosts.stop(signal.SIGKILL, "n1")
    hosts.start("n1")

    check_service(hosts)


@full
def test_hosts_with_their_own_settings_survive_a_restart_and_a_crash(make_hosts):
    write_local_settings(hosts := make_hosts(3, open_node=True, **SETTINGS))
    started(hosts).stop()
    hosts.start()

    hosts.stop(signal.SIGKILL, hosts.put())

    check_service(hosts)


@full
def test_hosts_with_their_own_settings_join_and_outlive_the_first(make_hosts):
    write_local_settings(hosts := make_hosts(1, spare=2, **SETTINGS))
    started(hosts).start("n2", "n3")
    for name in "n2", "n3":
        hosts.post("/add_voter", [name, hosts.addresses[name]])
    check_service(hosts)

    hosts.stop(signal.SIGKILL, "n1")

    check_service(hosts)


@pytest.mark.parametrize(
    "stubs",
    [
        {"snapshot": "return b''", "restore": "pass", "config": ", snapshot_threshold=2**62"},
        pytest.param(
            dict.fromkeys(["snapshot", "restore"], "raise NotImplementedError"), marks=full
        ),
    ],
    ids=["empty", "not implemented"],
)
def test_a_machine_without_snapshots_keeps_its_writes(make_hosts, stubs):
    hosts = started(make_hosts(**stubs))

    for edit in {}, VIEW:
        hosts.stop(signal.SIGINT)
        hosts.install(**edit)
        hosts.start()
        check_service(hosts)


@full
def test_a_newer_checkout_bootstraps_and_restores_an_old_backup(make_hosts, tmp_path):
    hosts = started(make_hosts())
    hosts.post("/backup", str(tmp_path / "backup"))
    hosts.stop(signal.SIGKILL)
    shutil.rmtree(tmp_path / "n1/data")
    hosts.install(**APPLY)

    assert hosts.run_script("n1", "raft.bootstrap_cluster(config, *stores, members)")[0] == 0
    hosts.start()
    hosts.post("/restore", str(tmp_path / "backup"))
    hosts.put()
    hosts.stop(signal.SIGKILL)
    hosts.start()

    hosts.wait_for_data()


@pytest.mark.parametrize(
    ("number", "edit"),
    [
        pytest.param(signal.SIGINT, APPLY, id="stopped, with an edited apply", marks=full),
        pytest.param(signal.SIGINT, VIEW, id="stopped, with an edited view", marks=full),
        pytest.param(signal.SIGKILL, {}, id="killed, with the same code", marks=full),
    ],
)
def test_a_script_recovers_the_survivor(make_hosts, number, edit):
    hosts = started(make_hosts(3))
    hosts.wait_for_data()
    hosts.stop(signal.SIGKILL, "n2", "n3")
    hosts.stop(number)
    hosts.install(**edit)

    status, output = hosts.run_script("n1", RECOVER)

    assert status == 0, output
    hosts.start("n1")
    check_service(hosts)


def crash_and_edit(hosts):
    hosts.start()
    for name in hosts.names:  # the release's first snapshot must lack the writes
        wait_for(
            lambda name=name: hosts.get(name)["stats"]["last_snapshot_index"] != "0", "a snapshot"
        )
    hosts.put(3)
    hosts.wait_for_data()
    hosts.stop(signal.SIGKILL)
    hosts.install(**APPLY)
    return hosts


def test_a_recovery_script_refuses_other_code_until_the_user_permits_it(make_hosts):
    hosts = crash_and_edit(make_hosts(3))

    status, output = hosts.run_script("n1", RECOVER)

    assert status == 1
    assert "which differs in kv.py" in output
    assert hosts.run_script("n1", RECOVER, **way_out(output))[0] == 0
    hosts.start("n1")
    hosts.wait_for_data(CHANGED)


def test_callers_learn_that_no_host_has_the_right_code_and_the_way_out_works(make_hosts):
    hosts = crash_and_edit(make_hosts(3))
    hosts.start()
    wait_for(lambda: any(hosts.get(name)["leads"] for name in hosts.names), "a leader")

    for name in hosts.names:
        error = wait_for(
            lambda name=name: re.match("no server.*", hosts.request(name, "/key", ["k", 9])[1]),
            "the explanation",
        )[0]
        assert "which differs in kv.py" in error
    hosts.stop()
    hosts.start(**way_out(error))
    hosts.post("/key", ["k4", 4])
    hosts.wait_for_data(CHANGED | {"k4": 4})

    hosts.stop(signal.SIGKILL)
    hosts.start()  # without the variable
    hosts.wait_for_data(CHANGED | {"k4": 4})


@full
def test_the_old_code_on_one_host_hands_a_crashed_cluster_over(make_hosts):
    hosts = crash_and_edit(make_hosts(3))

    hosts.install("n1")
    hosts.start()

    check_service(hosts)


@full
def test_other_code_follows_a_crashed_cluster_whose_snapshots_have_every_command(make_hosts):
    hosts = started(make_hosts(3))
    hosts.wait_for_data()
    for name in hosts.names:
        assert hosts.request(name, "/snapshot", [])[0] == 200
    hosts.stop(signal.SIGKILL)

    hosts.install(**APPLY)
    hosts.start()

    check_service(hosts)


def test_edited_code_follows_the_crash_of_a_quiet_sole_voter(make_hosts):
    hosts = started(make_hosts())
    applied = int(hosts.get("n1")["stats"]["applied_index"])
    wait_for(lambda: int(hosts.get("n1")["stats"]["last_snapshot_index"]) >= applied, "a snapshot")
    hosts.stop(signal.SIGKILL)

    hosts.install(**APPLY)
    hosts.start()

    check_service(hosts)


@full
def test_callers_learn_that_no_release_has_a_majority(make_hosts):
    hosts = started(make_hosts(3))
    hosts.stop()
    for name in hosts.names:
        hosts.install(name, value=f"value or {name!r}")
    hosts.start()
    leader = wait_for(
        lambda: next((i for i in hosts.names if hosts.get(i)["leads"]), ""), "a leader"
    )

    wait_for(
        lambda: "no release has a majority" in hosts.request(leader, "/key", ["k", 9])[1],
        "the explanation",
    )
