"""Follow the recovery procedures of the manual, with the settings of its unit."""

import os
import re
import shlex
import shutil
import subprocess
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import ExactlyOnce
from raft.consensus.replication.peers import Peers
from raft.shared import Shared, SharedMachine
from raft.testing.cluster import wait_for
from raftsqlite import SQLiteFSM, execute_sql, sql_machine
from tests.integration.cli.hosts import WAIT_TIMEOUT, Ledger, has_stored

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

GUIDE = (Path(__file__).parents[3] / "docs" / "containers.md").read_text()


class Journal(Ledger):
    """Stores each command with the release that has applied it. "read" returns all of them."""

    def __init__(self):
        super().__init__()
        self.code = os.environ["RAFT_RELEASE"]

    def apply(self, log):
        if log.data == b"read":
            return list(self.rows)
        self.rows.append(f"{log.data.decode()} {self.code}")
        return self.rows[-1]


def database(folder):
    """Return a `SQLiteFSM` that behaves like `Journal`."""
    code = os.environ["RAFT_RELEASE"]

    def apply(db, command):
        if command == b"read":
            return [row["v"] for row in db["t"].rows]
        db["t"].insert({"v": (row := f"{command.decode()} {code}")})
        return row

    return SQLiteFSM(folder, apply)


KINDS = {
    "own": (f"{__name__}:Journal", lambda _: ExactlyOnce(Journal())),
    "sqlite": (f"{__name__}:database", lambda folder: ExactlyOnce(database(folder))),
    "plain": ("raftsqlite:sql_machine", lambda folder: ExactlyOnce(sql_machine(folder))),
    "shared": ("", lambda _: SharedMachine()),
}


class Site:
    """Three hosts with one kind of state machine, and the rows that they have acknowledged."""

    def __init__(self, hosts, kind, monkeypatch):
        self.hosts, self.kind, self.rows, self._monkeypatch = hosts, kind, [], monkeypatch
        hosts.variables["RAFT_APP"], self._make = KINDS[kind]
        hosts.members = {name: free_address() for name in ("n1", "n2", "n3")}
        self.deploy("a", "n1", "n2", "n3")
        self.write()

    def deploy(self, release, *names):
        hosts = self.hosts
        hosts.release = release
        for name in names:
            if was_running := name in hosts.nodes:
                hosts.stop(name)
            hosts.log_in(name)
            hosts.make_fsm = partial(self._make, hosts.root / name)
            hosts.start(name)
            if was_running:
                wait_for(hosts.nodes[name].is_ready, WAIT_TIMEOUT)

    def await_state(self, name, state):
        wait_for(lambda: self.hosts.nodes[name].stats()["release_state"] == state, WAIT_TIMEOUT)

    def write(self):
        """Write a row, and wait until it is in the log of n1."""
        node, row = self.hosts.nodes[self.hosts.leader()], str(len(self.rows))
        if self.kind == "shared":
            Shared(node).dict("rows").set(row, 1)
        elif self.kind == "plain":
            execute_sql(node, f"create table if not exists t (v); insert into t values ('{row}')")
        else:
            row = node.call(row.encode(), WAIT_TIMEOUT)
        self.rows.append(row)
        index = max(each.commit_index() for each in self.hosts.nodes.values())
        n1 = self.hosts.nodes["n1"]
        wait_for(lambda: n1.commit_index() >= index and has_stored(n1, index), WAIT_TIMEOUT)

    def read(self, name="n1"):
        node = self.hosts.nodes[name]
        if self.kind == "shared":
            return sorted(dict(Shared(node).dict("rows").items()))
        if self.kind == "plain":
            return [value for (value,) in execute_sql(node, "select v from t")[0].rows]
        return node.call(b"read", WAIT_TIMEOUT)

    def script(self, action="recover"):
        """Run the manual's script on n1. Return its error, or ""."""
        return self.hosts.repair("n1", action)

    def command(self):
        status, output = self.hosts.run("n1", "raft recover --yes")
        return output if status else ""

    def follow_advice(self, way, release):
        """Recover n1 with `release`, and with each one that an error names. Return them all."""
        self.hosts.release = used = release
        while error := getattr(self, way)():
            named = re.search(r"with that code and RAFT_RELEASE=(\w+)", error)
            assert named, error
            assert len(used) < 6, used
            self.hosts.release = named[1]
            used += named[1]
        return used

    def check_recovered(self):
        self.hosts.members = {"n1": self.hosts.members["n1"]}
        self.deploy("z", "n1")
        assert self.read() == self.rows

    def switch_without_n1(self, releases):
        """Deploy to the others, while n1 gets only the log. Then crash all."""
        send = Peers.send_snapshot
        self.await_state("n1", "active")
        self.deploy("x", "n1")
        with self._monkeypatch.context() as patch:
            patch.setattr(
                Peers,
                "send_snapshot",
                lambda peers, to, index: to == "n1" or send(peers, to, index),
            )
            self.write()
            for release in releases:
                self.deploy(release, "n2", "n3")
                self.await_state("n3", "active")
                self.write()
            self.hosts.crash("n1", "n2", "n3")


@pytest.fixture
def site(hosts, kind, monkeypatch):
    hosts.config = replace(hosts.config, shutdown_timeout=1.0)
    return Site(hosts, kind, monkeypatch)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("end", "way"), [("crash", "script"), ("stop", "script"), ("crash", "command")]
)
def test_a_survivor_keeps_every_write(site, hosts, end, way):
    site.write()
    getattr(hosts, end)("n3", "n2", "n1")

    assert site.follow_advice(way, "a") == "a"

    site.check_recovered()


@pytest.mark.parametrize("kind", KINDS)
def test_the_script_bootstraps_a_server_for_a_backup(site, hosts):
    hosts.succeed("n1", "raft backup monday.raft")
    hosts.crash("n1", "n2", "n3")
    assert "only works on new clusters" in site.script("bootstrap")
    shutil.rmtree("n1")

    assert site.script("bootstrap") == ""

    hosts.members = {"n1": hosts.members["n1"]}
    site.deploy("b", "n1")
    hosts.succeed("n1", "raft restore monday.raft --yes")
    assert site.read() == site.rows


@pytest.mark.parametrize("kind", ["own", "sqlite"])
def test_the_script_refuses_to_recover_without_the_application(site, hosts):
    hosts.crash("n1", "n2", "n3")
    hosts.variables["RAFT_APP"] = ""

    assert "no application is named" in site.script()


@pytest.mark.parametrize(
    ("kind", "way", "releases"),
    [("own", "script", ""), ("own", "command", "ba"), ("sqlite", "script", "bc")],
)
@pytest.mark.full(keep=4)
def test_each_release_in_the_log_of_a_standby_replays_its_own_commands(site, way, releases):
    site.switch_without_n1(releases)

    assert site.follow_advice(way, "x") == f"xa{releases}"

    site.check_recovered()


@pytest.mark.parametrize("kind", ["own"])
def test_sealed_state_is_not_converted_by_the_code_that_recovers_it(site, hosts, monkeypatch):
    hosts.stop("n3", "n2", "n1")
    assert site.follow_advice("command", "a") == "a"  # now it is certainly sealed

    with monkeypatch.context() as patch:
        patch.setattr(Journal, "restore", lambda _, reader: reader.read())
        assert site.follow_advice("command", "x") == "x"

    site.check_recovered()


@pytest.mark.parametrize("kind", ["own"])
def test_a_standby_gives_an_earlier_state_across_a_switch(site, hosts):
    site.switch_without_n1("b")
    hosts.release = "a"
    _, advice = hosts.run("n1", "raft backup b.raft --before 9999 --from n1")
    hosts.succeed("n1", f"raft backup a.raft {re.search('--before [0-9]+', advice)[0]} --from n1")
    site.deploy("b", "n2", "n3")
    leader = hosts.leader()
    end = hosts.nodes[leader].last_index()
    hosts.nodes[leader].call(b"mistake", WAIT_TIMEOUT)

    hosts.succeed(leader, f"raft backup b.raft --before {end + 1} --from a.raft")

    hosts.succeed(leader, "raft restore b.raft")
    assert site.read(leader) == site.rows


@pytest.mark.parametrize("kind", ["sqlite"])
def test_a_server_can_rejoin_its_cluster_between_two_runs(site, hosts):
    site.switch_without_n1("b")
    hosts.release = "a"
    assert "part of the log is recovered" in site.command()

    site.deploy("b", "n1", "n2", "n3")

    site.await_state("n1", "active")
    assert site.read() == site.rows


@pytest.mark.parametrize("kind", ["own", "sqlite", "shared"])
def test_the_commands_for_pods_keep_the_log_of_a_survivor_that_has_restarted(site, hosts):
    """Each pod is a host, and deleting the pods stops or starts their nodes."""
    site.write()
    hosts.crash("n1", "n2", "n3")
    shutil.rmtree("n3")
    site.deploy("a", "n1")

    for line in re.findall(r"^ +kubectl (.*)", GUIDE, re.MULTILINE):
        line = re.sub(r"raft-(\d)", lambda pod: f"n{int(pod[1]) + 1}", line)
        line = re.sub(r"(n\d)\.raft:7000", lambda pod: hosts.members[pod[1]], line)
        match line.split(maxsplit=3):
            case ["delete", *_] if hosts.nodes:
                hosts.stop(*hosts.nodes)
            case ["delete", *_]:
                site.deploy("a", "n2", "n3", "n1")
            case ["exec", pod, "--", command] if command.startswith("raft"):
                hosts.succeed(pod, command)
            case ["exec", pod, "--", command]:
                subprocess.run(shlex.split(command.replace("data", pod)), check=True, timeout=30)

    assert [site.read(name) for name in hosts.members] == [site.rows] * 3
