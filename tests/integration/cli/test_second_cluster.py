"""Test the mistakes that would split the servers into several clusters, and their findings."""

import shutil

import pytest

from examples.ports import free_address
from raft import Config, Configuration, FileSnapshotStore, Server, bootstrap_cluster
from raft.testing.cluster import wait_for
from raftsqlite import SQLiteStore
from tests.integration.cli.hosts import WAIT_TIMEOUT

pytestmark = pytest.mark.slow


def bootstrap(hosts, name, members):
    configuration = Configuration([Server(each, hosts.members[each]) for each in members])
    snapshots = FileSnapshotStore(hosts.root / name)
    with SQLiteStore(hosts.root / name / "raft.db") as store:
        bootstrap_cluster(Config(name), store, store, snapshots, configuration)


def grow(hosts):
    """Add two servers to a cluster of one. Return the first server's outdated MEMBERS."""
    hosts.form(1)
    alone = dict(hosts.members)
    for name in ("n2", "n3"):
        hosts.members[name] = free_address()
        hosts.start(name)
        hosts.succeed("n1", f"raft add {name} {hosts.members[name]}")
    hosts.settle()
    return alone


def test_a_new_cluster_forms_with_one_member_absent(hosts):
    hosts.members = {name: free_address() for name in ("n1", "n2", "n3")}
    for name in ("n2", "n3"):
        bootstrap(hosts, name, hosts.members)
        hosts.start(name)

    assert hosts.write()


def test_empty_servers_begin_no_cluster_beside_a_recovered_one(hosts):
    hosts.form()
    hosts.stop(*hosts.members)
    hosts.succeed("n1", "raft recover --yes")
    hosts.start("n1")
    for name in ("n2", "n3"):
        shutil.rmtree(hosts.root / name)
        bootstrap(hosts, name, hosts.members)
        hosts.start(name)

    for name in ("n2", "n3"):
        hosts.read(name, "call `recover_cluster` on n1, unless you already have")

    for name in ("n2", "n3"):
        assert hosts.nodes[name].last_index() == 1
    hosts.stop("n2", "n3")
    for name in ("n2", "n3"):
        shutil.rmtree(hosts.root / name)
        hosts.start(name)
        hosts.succeed("n1", f"raft add {name} {hosts.members[name]}")
        assert hosts.nodes[name].query(b"", WAIT_TIMEOUT) == hosts.acknowledged
    hosts.succeed("n1", "raft doctor")


def test_the_first_server_is_warned_while_it_lists_only_itself(hosts, caplog):
    grow(hosts)

    for name in hosts.members:
        hosts.read(name, "MEMBERS lists only n1")
    wait_for(lambda: "MEMBERS lists only n1" in caplog.text, WAIT_TIMEOUT)

    hosts.stop("n1")
    hosts.start("n1")
    assert "MEMBERS lists only" not in hosts.succeed("n1", "raft doctor")


def test_the_warning_to_the_first_server_does_not_fail_the_doctor(hosts):
    grow(hosts)
    hosts.read("n2", "MEMBERS lists only n1")

    for name in hosts.members:
        hosts.succeed(name, "raft doctor")


def test_a_second_cluster_of_the_first_server_is_reported(hosts):
    alone = grow(hosts)
    hosts.stop("n1")
    shutil.rmtree(hosts.root / "n1")
    hosts.stop("n2", "n3")  # or their leader could reach n1 before it bootstraps
    hosts.start("n1", members=alone)
    hosts.leader()

    hosts.start("n2", "n3")

    hosts.read("n2", "n1 runs in a second cluster")
    hosts.read("n1", "calls this server from a second cluster")


def test_servers_that_were_each_recovered_alone_say_so(hosts, caplog):
    hosts.form()
    hosts.stop(*hosts.members)
    for name in hosts.members:
        hosts.succeed(name, "raft recover --yes")

    hosts.start(*hosts.members)

    for name in hosts.members:
        others = " and ".join(each for each in hosts.members if each != name)
        hosts.read(name, f"{name} is a cluster of its own, apart from {others}")
    wait_for(lambda: "is a cluster of its own" in caplog.text, WAIT_TIMEOUT)


def test_servers_that_were_each_bootstrapped_alone_get_advice_on_that(hosts):
    hosts.members = {name: free_address() for name in ("n1", "n2")}
    for name in hosts.members:
        bootstrap(hosts, name, [name])
        hosts.start(name)

    hosts.read("n1", "bootstrap only the first server")
    hosts.read("n1", "bootstrap only the first server", f"raft add n2 {hosts.members['n2']}")
