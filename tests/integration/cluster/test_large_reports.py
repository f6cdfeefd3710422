"""Test status, doctor and the web page in a cluster with many non-voters."""

import json
import math
import re
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from raft import RaftClient
from raft.cli.admin import EXIT_OK, EXIT_UNHEALTHY
from raft.cli.main import main
from raft.contrib.web import make_page
from raft.endpoint import Endpoint
from raft.ipc import admin
from raft.status.findings import Finding, Kind
from raft.testing.cluster import SCALE, Cluster, wait_for
from tests.integration.cluster.helpers import WAIT_TIMEOUT
from tests.integration.cluster.page_login import TOKEN, log_in

pytestmark = [pytest.mark.slow, pytest.mark.real_time]

DELETED = [f"deleted-{number:02}" for number in range(24)]


def wait_longer(config):
    """Keep a busy machine from causing an election, or a missing server."""
    config.heartbeat_timeout = config.election_timeout = config.leader_lease_timeout = 4.0


@pytest.fixture
def fleet(tmp_path, capsys, monkeypatch):
    """The leader n1, a running non-voter n2, the deleted non-voters, and last the voter n3."""
    monkeypatch.setattr("raft.cli.doctor._SAMPLE_INTERVAL", 0.05 * SCALE)
    monkeypatch.setattr("raft.cli.doctor._SLOW_WRITE_THRESHOLD", math.inf)
    monkeypatch.setattr("raft.engine.diagnostics.explain._MIN_PAUSE_SECONDS", math.inf)
    with Cluster(1, configure=wait_longer) as cluster, ExitStack() as opened:
        leader = cluster.leader().node

        def add_nonvoter():
            member = cluster.add()
            leader.add_nonvoter(member.id, member.address).result(WAIT_TIMEOUT)
            return member

        def socket(name):
            return f"unix://{tmp_path}/{name}.sock"

        def run(name, *arguments):
            return main([*arguments, "--socket", socket(name)]), capsys.readouterr().out

        def connect(name):
            return opened.enter_context(RaftClient(socket(name)))

        add_nonvoter()
        for name in DELETED:
            leader.add_nonvoter(name, f"{name}:1").result(WAIT_TIMEOUT)
        voter = cluster.add()
        leader.add_voter(voter.id, voter.address).result(WAIT_TIMEOUT)
        for member in cluster.running():
            member.node.call(b"x", WAIT_TIMEOUT)
            opened.enter_context(Endpoint(member.node, socket(member.id)))
        wait_for(lambda: len(admin._report_health(leader)["silent"]) == len(DELETED), WAIT_TIMEOUT)
        wait_for(
            lambda: sum(bool(i.failures) for i in leader.peers()) == len(DELETED), WAIT_TIMEOUT
        )
        yield SimpleNamespace(**locals())


def add_finding(fleet, monkeypatch, finding):
    """Let the leader report one more finding, after those about the deleted servers."""
    findings = fleet.leader._findings
    monkeypatch.setattr(fleet.leader, "_findings", lambda: [*findings(), finding])


# ---- between servers ----


@pytest.mark.parametrize("host", ["n2", "n3"], ids=["non-voter", "voter"])
def test_a_report_above_the_size_limit_arrives_complete(fleet, monkeypatch, host):
    monkeypatch.setattr(admin, "_MAX_RESULT_BYTES", 3000)

    status, said = fleet.run(host, "status", "--json")

    found = json.loads(said)
    assert (status, found["takes_writes"]) == (EXIT_OK, True)
    assert [i["id"] for i in found["servers"] if i["problem"] == "unreachable"] == DELETED
    assert [i["servers"] for i in found["findings"]] == [[name] for name in DELETED]


def test_a_report_that_cannot_fit_keeps_the_voters_and_says_that_it_is_shortened(
    fleet, monkeypatch
):
    add_finding(fleet, monkeypatch, Finding(Kind.DISK_SLOW, "A slow disk.", servers=["n3"]))
    monkeypatch.setattr(admin, "_MAX_RESULT_BYTES", 3000)
    compress = admin.zlib.compress
    monkeypatch.setattr(admin.zlib, "compress", lambda data: compress(data, 0))

    status, said = fleet.run("n3", "doctor")
    servers = {i["id"]: i for i in json.loads(fleet.run("n3", "status", "--json")[1])["servers"]}

    assert status == EXIT_UNHEALTHY
    assert said.startswith("The cluster is up and takes writes")
    assert "A slow disk." in said
    assert "The leader has shortened its report." in said
    assert servers["n3"]["lag"] is not None
    assert servers["n2"]["problem"] is None, "an omitted server is not known to be healthy"
    assert {servers[name]["problem"] for name in DELETED} == {"unreachable"}


# ---- displays ----


def use_terminal(monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "500")


def test_status_lists_every_server_in_a_pipe(fleet):
    _, table, *_ = fleet.run("n1", "status")[1].split("\n\n")

    assert [row.split()[0] for row in table.splitlines()] == ["SERVER", "n1", "n2", *DELETED, "n3"]


def test_status_lists_voters_and_problems_first_and_sums_up_the_rest(fleet, monkeypatch):
    use_terminal(monkeypatch)
    rare = fleet.add_nonvoter().id
    add_finding(fleet, monkeypatch, Finding(Kind.DISK_SLOW, "A slow disk.", servers=[rare]))

    _, table, *_ = fleet.run("n1", "status")[1].split("\n\n")

    _, *rows, summary = table.splitlines()
    assert [row.split()[0] for row in rows] == ["n1", "n3", rare, *DELETED[:9]]
    assert summary == "Other non-voters: 1 healthy, 15 unreachable. `raft status --json` lists all."


def test_the_summary_does_not_count_a_non_voter_that_stands_by_as_healthy(fleet, monkeypatch):
    use_terminal(monkeypatch)
    releases = {"n2": {"release": "old", "state": "standby"}}
    monkeypatch.setattr("raft.service.cluster_view.parse_releases", lambda _: releases)

    assert "Other non-voters: 14 unreachable, 1 standing by." in fleet.run("n1", "status")[1]


def test_a_non_voter_sees_its_own_row(fleet, monkeypatch):
    use_terminal(monkeypatch)
    assert re.search(r"^n3 .*\nn2 ", fleet.run("n2", "status")[1], re.MULTILINE)


@pytest.mark.parametrize("command", ["status", "doctor"])
def test_many_missing_non_voters_take_two_paragraphs_after_the_voters(fleet, monkeypatch, command):
    add_finding(fleet, monkeypatch, Finding(Kind.DISK_SLOW, "A slow disk.", servers=["n3"]))

    *_, of_voter, first, others = fleet.run("n1", command)[1].split("\n\n")

    assert of_voter == "A slow disk."
    assert first.startswith(DELETED[0])
    assert others.startswith(f"23 more findings of the kind unreachable concern {DELETED[1]}, ")
    assert f"{DELETED[10]} and 13 more." in others
    assert len(json.loads(fleet.run("n1", command, "--json")[1])["findings"]) == len(DELETED) + 1


def test_the_page_sums_up_non_voters(fleet, monkeypatch):
    monkeypatch.setattr("raft.contrib.web.cluster.QUERY_TIMEOUT", WAIT_TIMEOUT)

    page = log_in(make_page(fleet.connect("n1"), token=TOKEN).test_client())

    assert re.findall(r"<h3>(\S+)", page) == ["n1", "n3", *DELETED[:10]]
    assert "Other non-voters: 1 healthy, 14 unreachable." in page
    assert page.count('class="trouble"') == 2
