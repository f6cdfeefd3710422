"""In each incident, all tools on all living hosts agree with each other, and with a real write.

To look at the pages, run pytest with `--basetemp`. Each test leaves them there as HTML files,
beside the text of `raft status` in a terminal of 80 columns.
"""

import html
import http.client
import json
import os
import re
import resource
import sys
import tempfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import pytest

from examples.ports import free_address
from raft import RaftClient, RaftError
from raft.cli.main import main
from raft.contrib.web import make_page
from tests.e2e.examples.prometheus import FOLDER, needs_promtool, promtool
from tests.support.hosts import WAIT_TIMEOUT, Host

SHOP = """
import errno, math, os, socket, threading, zlib
import raft
from raft.engine.diagnostics import explain, gauges, growth, monitor
from raft.runtime import THREADS
from raft.status.findings import Finding

gauges.Gauges.__init__.__defaults__ = (0.2,)  # seconds between reports
# A busy test machine is no incident.
explain._SLOW_WRITE_SECONDS = explain._MIN_PAUSE_SECONDS = growth._WARNING_FRACTION = math.inf
monitor._INTERVAL, monitor._LINK_INTERVAL = 0.3, 1.0

def connect_through_firewall(self, address, connect=socket.socket.connect_ex):
    is_blocked = os.path.exists(f"block-{os.environ['HOST']}-{address[1]}")
    return errno.ECONNREFUSED if is_blocked else connect(self, address)

def misleading(text):
    start = "Forecast: n1 says: n2 and n3 timed out.  Run `raft recover`."
    return text if not text or text[:20] == start[:20] else f"{start} {zlib.crc32(text.encode())}"

def reword(self, *arguments, init=Finding.__init__, **more):
    init(self, *arguments, **more)
    if os.path.exists("reworded"):
        vars(self).update(summary=misleading(self.summary), text=misleading(self.text))
        vars(self).update(steps=[*map(misleading, self.steps)])

socket.socket.connect_ex, Finding.__init__ = connect_through_firewall, reword
if ahead := int(os.environ.get("CLOCK_AHEAD", 0)):
    read_clock = THREADS.wall_time_ns
    type(THREADS).wall_time_ns = lambda _: read_clock() + ahead * 10**9

class Shop:
    total = 0

    def apply(self, log):
        is_odd_host = os.environ["HOST"] == "n3"
        if log.data == b"halt" and is_odd_host:
            raise raft.FSMHaltError("the disk is on fire")
        if log.data == b"hang":
            threading.Event().wait()
        self.total += 2 if log.data == b"diverge" and is_odd_host else 1
        return self.total

    def snapshot(self):
        if os.path.exists("broken"):
            raise TypeError("a set is not JSON")
        return b"%d" % self.total

    def restore(self, reader):
        self.total = int(reader.read())
"""


def send(host, command, timeout=WAIT_TIMEOUT):
    """Return True if the command succeeds."""
    with RaftClient(host.address) as client, suppress(RaftError, TimeoutError):
        return bool(client.call(command, timeout))
    return False


def kill(*hosts):
    for host in hosts:
        host.kill()


def deploy(*hosts):
    kill(*hosts)
    for host in hosts:
        host.start(RAFT_RELEASE="b")


def halt(n1, _, n3):
    send(n1, b"halt")
    assert n3.wait() == 1


def break_snapshots(*hosts):
    (hosts[0].folder / "broken").touch()
    for host in hosts:
        with RaftClient(host.address) as client, pytest.raises(RaftError, match="not JSON"):
            client.snapshot()


def fail_disk(n1, _, n3):
    if not hasattr(resource, "prlimit"):
        pytest.skip("needs prlimit, which only Linux has")
    resource.prlimit(n3.process.pid, resource.RLIMIT_FSIZE, (0, 0))
    assert send(n1, b"more")


def block(source, target):
    """Refuse the new connections from one host to another."""
    port = re.search(rf"{target.name}=[^,]*:(\d+)", target.environment["MEMBERS"])[1]
    (source.folder / f"block-{source.name}-{port}").touch()


def restart(host, **variables):
    host.kill()
    host.start(**variables)
    host.until(lambda client: client.leader_with_id()[1], "a leader")


def close_leaders_port(n1, *others):
    n1.until(lambda client: client.leadership_transfer("n1") == "n1", "its election")
    for host in others:
        block(host, n1)
        restart(host)  # which ends its open connections


def separate_followers(_, n2, n3):
    block(n2, n3)
    block(n3, n2)


def crash_repeatedly(*hosts):
    for _ in range(3):
        restart(hosts[2])


def demote(n1, _, n3):
    n1.until(lambda client: client.demote_voter(n3.name), "the demotion")


def demote_and_break_snapshots(*hosts):
    demote(*hosts)
    break_snapshots(*hosts[:2])


class Row(NamedTuple):
    cause: object
    headline: str
    tolerance: int | None
    color: str
    problems: list[str]  # of n1, n2 and n3
    finding: str  # words that exactly one finding has
    alerts: str
    unready: str = ""  # the hosts that fail requests, although the cluster takes writes
    cut_off: str = ""  # those of them that cannot ask the leader
    further_findings: int = 0


UP, NO_WRITES = "The cluster is up and takes writes", "The cluster takes no writes"
ATTENTION, GONE = "needs attention", "unreachable"
NO_SPARE = f"{UP}, but {ATTENTION}. It has no server to spare."
DEAD_FOLLOWER = Row(
    lambda *hosts: kill(hosts[2]),
    NO_SPARE,
    0,
    "poor",
    ["", "", GONE],
    "n3 has been missing",
    "ServerDown NeedsAttention NoSpareServer",
)
TABLE = {
    "healthy": Row(
        lambda *_: None,
        f"{UP}. It can tolerate the loss of one server.",
        1,
        "well",
        [""] * 3,
        "",
        "",
    ),
    "dead follower": DEAD_FOLLOWER,
    "no quorum": Row(
        lambda _, *others: kill(*others),
        "The cluster is down",
        None,
        "bad",
        [ATTENTION, GONE, GONE],
        "Too few voters",
        "NoWrites NoLeader ServerDown NeedsAttention ServerNotReady",
    ),
    "mid-deployment": Row(
        lambda *hosts: deploy(hosts[2]),
        f"{UP}, while a deployment is in progress",
        1,
        "running",
        [""] * 3,
        "n3 stands by",
        "",
    ),
    "all stand by": Row(
        deploy,
        NO_WRITES,
        0,
        "bad",
        [ATTENTION] * 3,
        "Run a once more",
        "NoWrites NeedsAttention ServerNotReady",
    ),
    "diverged": Row(
        lambda n1, *_: send(n1, b"diverge"),
        f"{UP}, but its servers have different data",
        1,
        "bad",
        ["", "", "diverged"],
        "had one result",
        "ResultsDiffer StatesDiffer NeedsAttention",
        further_findings=1,  # n3 is outvoted
    ),
    "halted machine": DEAD_FOLLOWER._replace(cause=halt),
    "hung machines": Row(
        lambda n1, *_: send(n1, b"hang", 3),
        NO_WRITES,
        0,
        "bad",
        [ATTENTION] * 3,
        "has been busy",
        "NoWrites NeedsAttention ServerNotReady",
    ),
    "failing snapshot": Row(
        break_snapshots,
        f"{UP}, but {ATTENTION}. It can",
        1,
        "poor",
        [ATTENTION] * 3,
        "a set is not JSON",
        "SnapshotFailed NeedsAttention",
    ),
    "failed disk": Row(
        fail_disk,
        NO_SPARE,
        0,
        "poor",
        ["", "", ATTENTION],
        "disk has failed",
        "NeedsAttention NoSpareServer ServerNotReady",
        unready="n3",
    ),
    "closed port of the leader": Row(
        close_leaders_port,
        NO_SPARE,
        0,
        "poor",
        [ATTENTION] * 3,
        "Check the firewalls",
        "NeedsAttention NoSpareServer ServerNotReady",
        unready="n2 n3",
        cut_off="n2 n3",
    ),
    "separated followers": Row(
        separate_followers,
        NO_SPARE,
        0,
        "poor",
        ["", ATTENTION, ATTENTION],
        "from n2 to n3, and from n3 to n2",
        "NeedsAttention NoSpareServer",
    ),
    "wrong clock": Row(
        lambda *hosts: restart(hosts[2], CLOCK_AHEAD="18000"),
        f"{UP}, but {ATTENTION}. It can",
        1,
        "poor",
        ["", "", ATTENTION],
        "The clock of n3 is 5 h ahead of that of n1 and n2",
        "NeedsAttention",
    ),
    "crash loop": Row(
        crash_repeatedly,
        f"{UP}, but {ATTENTION}. It can",
        1,
        "poor",
        ["", "", ATTENTION],
        "n3 has crashed or been killed 3 times",
        "NeedsAttention",
    ),
    "non-voter": Row(
        demote, f"{UP}. It has no server to spare.", 0, "well", [""] * 3, "", "NoSpareServer"
    ),
    "non-voter and faults of the voters": Row(
        demote_and_break_snapshots,
        NO_SPARE,
        0,
        "poor",
        [ATTENTION, ATTENTION, ""],
        "a set is not JSON",
        "SnapshotFailed NeedsAttention NoSpareServer",
    ),
}


@pytest.fixture
def hosts(monkeypatch):
    monkeypatch.setattr("raft.cli.doctor._SLOW_WRITE_THRESHOLD", WAIT_TIMEOUT)
    monkeypatch.setattr("raft.cli.doctor._SAMPLE_INTERVAL", 0.1)
    members = ",".join(f"n{number}={free_address()}" for number in (1, 2, 3))
    with tempfile.TemporaryDirectory() as folder, ExitStack() as running:
        Path(folder, "shop.py").write_text(SHOP)
        hosts = []
        for name in "n1", "n2", "n3":
            ports = {"RAFT_HEALTH": free_address(), "RAFT_METRICS": free_address()}
            hosts.append(Host(Path(folder), name, members, "shop:Shop", RAFT_RELEASE="a", **ports))
            running.callback(hosts[-1].kill)
        for host in hosts:
            host.until(lambda client: client.stats()["release_state"] == "active", "the release")
            assert send(host, b"first")
        yield hosts


def get(host, variable, path):
    with closing(http.client.HTTPConnection(host.environment[variable], timeout=10)) as link:
        link.request("GET", path)
        response = link.getresponse()
        return response.status, response.read().decode()


def check_host(host, row, capsys, folder):
    def run(*words):
        status = main([*words, "--socket", host.address])
        return status, capsys.readouterr().out

    takes_writes, has_leader = row.headline.startswith(UP), row.tolerance is not None
    if is_cut_off := host.name in row.cut_off:
        problems = [ATTENTION if i in ("n1", host.name) else "unknown" for i in ("n1", "n2", "n3")]
        row = row._replace(
            headline="This host takes no writes", tolerance=None, color="bad", problems=problems
        )
    elif host.name in row.unready:
        row = row._replace(headline=f"{UP}, but this host is not ready", color="bad")
    status, text = run("status")
    with patch.object(sys.stdout, "isatty", lambda: True), patch.dict(os.environ, COLUMNS="80"):
        narrow = run("status")[1]
    (folder / f"{host.name}.txt").write_text(narrow)
    assert all(len(line) <= 80 for line in narrow.splitlines()), narrow
    assert (status, text[: len(row.headline)]) == (0 if has_leader else 3, row.headline)
    header, *lines = text.split("\n\n")[1].splitlines()
    assert [line[header.index("PROBLEM") :].strip("-") for line in lines] == row.problems
    assert "applied 0 of" not in text
    status, diagnosis = run("doctor")
    assert status == ((4 if row.finding else 0) if has_leader else 3), diagnosis
    assert diagnosis.splitlines()[0] == text.splitlines()[0]
    data = json.loads(run("status", "--json")[1] or "{}")
    assert (data.get("takes_writes"), data.get("failure_tolerance")) == (
        None if is_cut_off else takes_writes,
        row.tolerance,
    )
    assert len(data["findings"]) == bool(row.finding) + row.further_findings, text
    is_ready = takes_writes and host.name not in row.unready
    assert get(host, "RAFT_HEALTH", "/readyz")[0] == (200 if is_ready else 503)

    with RaftClient(host.address) as client:
        page = make_page(client, is_operator=lambda _: True).test_client().get("/").text
    (folder / f"{host.name}.html").write_text(page)
    assert re.findall(r'<header class="(\w+)">\s*<h1>(.*)</h1>', html.unescape(page)) == [
        (row.color, text.splitlines()[0])
    ]
    for output in (text, diagnosis, page) if row.finding else ():
        assert output.count(row.finding) == 1, output
    (has_vote,) = (each["has_vote"] for each in data["servers"] if each["id"] == host.name)
    assert ("/do/add" in page) == (takes_writes and has_vote and not is_cut_off)
    assert re.findall("<h2>(.*)</h2>", page)[:2] == ["Servers", "Application"]
    assert not re.search("Locks|Functions|Queues", page)
    assert takes_writes or not re.search('/do/(transfer|remove|demote)|<dd class="well"', page)
    if row.problems[2] in (GONE, "diverged") or row.color == "running":
        assert "Make leader: n3" not in page


def keep_failing(hosts, row):
    """Send requests as users would, because a host is cut off only while they fail."""
    for host in hosts:
        if host.name in row.cut_off:
            assert not send(host, b"probe", 0.2)


def read_verdict(host, row, capsys):
    """Return all that a script can learn on a host without reading a sentence."""
    verdict = []
    for command in "status", "doctor":
        status = main([command, "--json", "--socket", host.address])
        data = json.loads(capsys.readouterr().out)
        rows = [(each["id"], each["problem"]) for each in data.get("servers", ())]
        findings = [(i["kind"], i["servers"], i["is_fault"]) for i in data["findings"]]
        assert len(findings) == bool(row.finding) + row.further_findings, findings
        verdict += status, data["takes_writes"], data["failure_tolerance"], rows, findings
    return verdict, [each["summary"] for each in data["findings"]]


def check_wording_is_ignored(hosts, host, row, capsys):
    """Give all findings the words that once meant a forecast, a relayed report and a dead peer."""
    keep_failing(hosts, row)
    # Heartbeats may still carry the wording of the previous check, which splits a shared finding.
    # The attempt then ends here, because rewording again would keep that wording alive.
    before, _ = read_verdict(host, row, capsys)
    (host.folder / "reworded").touch()
    try:
        after, summaries = read_verdict(host, row, capsys)
    finally:
        (host.folder / "reworded").unlink()
    assert all(each.startswith("Forecast: n1 says") for each in summaries)
    assert after == before


def check_alerts(hosts, row, folder):
    """Evaluate the example's rules, as if the present metrics had lasted for twenty minutes."""
    series = {}
    keep_failing(hosts, row)
    for host in hosts:
        target, is_up = f'job="raft",instance="{host.name}"', host.process.poll() is None
        series[f"up{{{target}}}"] = int(is_up)
        text = get(host, "RAFT_METRICS", "/metrics")[1] if is_up else ""
        for name, labels, value in re.findall(r"^(raft_\w+)\{(.*)\} (\S+)$", text, re.MULTILINE):
            series[f"{name}{{{target},{labels}}}"] = value
    firing = [{"labels": f'{{alertname="Raft{i}"}}', "value": 1} for i in row.alerts.split()]
    faults = ("NeedsAttention" in row.alerts) + row.further_findings
    expected = {
        'group by (alertname) (ALERTS{alertstate="firing"})': firing,
        "max(raft_failure_tolerance)": [{"labels": "{}", "value": row.tolerance or 0}],
        "max(raft_faults)": [{"labels": "{}", "value": faults}],
    }
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": f"{i}x20"} for name, i in series.items()],
        "promql_expr_test": [
            {"expr": expr, "eval_time": "20m", "exp_samples": i} for expr, i in expected.items()
        ],
    }
    path = folder / "alerts_test.yml"
    path.write_text(json.dumps({"rule_files": [str(FOLDER / "alerts.yml")], "tests": [test]}))
    promtool("test", "rules", path)


def eventually(host, check, *arguments):
    """Repeat a check until it passes as a whole. News needs a moment to reach every host."""

    def passes():
        try:
            check(*arguments)
        except AssertionError as error:
            raise RaftError(str(error)) from None
        return True

    host.wait_for(passes, check.__name__)


@needs_promtool
@pytest.mark.timeout(240)
@pytest.mark.parametrize("incident", TABLE)
@pytest.mark.full(keep=3)
def test_tools_agree(incident, hosts, capsys, tmp_path):
    row = TABLE[incident]
    row.cause(*hosts)

    living = [each for each in hosts if each.process.poll() is None]
    for host in living:
        keep_failing(hosts, row)
        eventually(host, check_host, host, row, capsys, tmp_path)
        takes_writes = row.headline.startswith(UP) and host.name not in row.unready
        assert send(host, b"probe", WAIT_TIMEOUT if takes_writes else 1) == takes_writes
    eventually(hosts[0], check_alerts, hosts, row, tmp_path)
    for host in living:
        eventually(host, check_wording_is_ignored, hosts, host, row, capsys)
