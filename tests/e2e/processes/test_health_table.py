"""In each incident, all tools on all living hosts agree with each other, and with a real write.

To look at the pages, run pytest with `--basetemp`. Each test leaves them there as HTML files.
"""

import html
import http.client
import json
import re
import tempfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from examples.ports import free_address
from raft import RaftClient, RaftError
from raft.cli.main import main
from raft.contrib.web import make_page
from tests.e2e.examples.prometheus import FOLDER, needs_promtool, promtool
from tests.e2e.processes.hosts import PATIENCE, Host

SHOP = """
import math, os, threading
import raft
from raft.engine.diagnostics import explain, gauges, growth

gauges.Gauges.__init__.__defaults__ = (0.2,)  # seconds between reports
# A busy test machine is no incident.
explain._SLOW_WRITE_SECONDS = explain._MIN_PAUSE_SECONDS = growth._WARNING_FRACTION = math.inf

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


def send(host, command, timeout=PATIENCE):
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


class Row(NamedTuple):
    cause: object
    headline: str
    tolerance: int | None
    color: str
    problems: list[str]  # of n1, n2 and n3
    finding: str  # words that exactly one finding has
    alerts: str


UP, NO_WRITES = "The cluster is up and takes writes", "The cluster takes no writes"
ATTENTION, GONE = "needs attention", "unreachable"
DEAD_FOLLOWER = Row(
    lambda *hosts: kill(hosts[2]),
    f"{UP}, but {ATTENTION}. It has no server to spare.",
    0,
    "poor",
    ["", "", GONE],
    "n3 has been missing",
    "ServerDown",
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
        "NoWrites NoLeader ServerDown",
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
        deploy, NO_WRITES, 0, "bad", [ATTENTION] * 3, "Run a once more", "NoWrites"
    ),
    "diverged": Row(
        lambda n1, *_: send(n1, b"diverge"),
        f"{UP}, but its servers have different data",
        1,
        "bad",
        ["", "", "diverged"],
        "had one result",
        "ResultsDiffer StatesDiffer",
    ),
    "halted machine": DEAD_FOLLOWER._replace(cause=halt),
    "hung machines": Row(
        lambda n1, *_: send(n1, b"hang", 3),
        NO_WRITES,
        0,
        "bad",
        [ATTENTION] * 3,
        "has been busy",
        "NoWrites",
    ),
    "failing snapshot": Row(
        break_snapshots,
        f"{UP}, but {ATTENTION}. It can",
        1,
        "poor",
        [ATTENTION] * 3,
        "a set is not JSON",
        "SnapshotFailed",
    ),
}


@pytest.fixture
def hosts(monkeypatch):
    monkeypatch.setattr("raft.cli.doctor._SLOW_WRITE_THRESHOLD", PATIENCE)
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
    status, text = run("status")
    (folder / f"{host.name}.txt").write_text(text)
    assert (status, text[: len(row.headline)]) == (0 if has_leader else 3, row.headline)
    header, *lines = text.split("\n\n")[1].splitlines()
    assert [line[header.index("PROBLEM") :].strip("-") for line in lines] == row.problems
    assert "applied 0 of" not in text
    status, diagnosis = run("doctor")
    assert status == ((4 if row.finding else 0) if has_leader else 3), diagnosis
    assert diagnosis.splitlines()[0] == text.splitlines()[0]
    data = json.loads(run("status", "--json")[1] or "{}")
    assert (data.get("takes_writes"), data.get("failure_tolerance")) == (
        takes_writes,
        row.tolerance,
    )
    assert get(host, "RAFT_HEALTH", "/readyz")[0] == (200 if takes_writes else 503)

    with RaftClient(host.address) as client:
        page = make_page(client, is_operator=lambda _: True).test_client().get("/").text
    (folder / f"{host.name}.html").write_text(page)
    assert re.findall(r'<header class="(\w+)">\s*<h1>(.*)</h1>', html.unescape(page)) == [
        (row.color, text.splitlines()[0])
    ]
    for output in (text, diagnosis, page) if row.finding else ():
        assert output.count(row.finding) == 1, output
    assert ("/do/add" in page) == takes_writes
    assert takes_writes or not re.search('/do/(transfer|remove|demote)|<dd class="well"', page)
    if row.problems[2] in (GONE, "diverged") or row.color == "running":
        assert "Make leader: n3" not in page


def check_alerts(hosts, row, folder):
    """Evaluate the example's rules, as if the present metrics had lasted for three minutes."""
    series = {}
    for host in hosts:
        target, is_up = f'job="raft",instance="{host.name}"', host.process.poll() is None
        series[f"up{{{target}}}"] = int(is_up)
        text = get(host, "RAFT_METRICS", "/metrics")[1] if is_up else ""
        for name, labels, value in re.findall(r"^(raft_\w+)\{(.*)\} (\S+)$", text, re.MULTILINE):
            series[f"{name}{{{target},{labels}}}"] = value
    firing = [{"labels": f'{{alertname="Raft{i}"}}', "value": 1} for i in row.alerts.split()]
    expected = {
        'group by (alertname) (ALERTS{alertstate="firing"})': firing,
        "max(raft_failure_tolerance)": [{"labels": "{}", "value": row.tolerance or 0}],
    }
    test = {
        "interval": "1m",
        "input_series": [{"series": name, "values": str(i)} for name, i in series.items()],
        "promql_expr_test": [
            {"expr": expr, "eval_time": "3m", "exp_samples": i} for expr, i in expected.items()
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
def test_tools_agree(incident, hosts, capsys, tmp_path):
    row = TABLE[incident]
    row.cause(*hosts)

    for host in [each for each in hosts if each.process.poll() is None]:
        eventually(host, check_host, host, row, capsys, tmp_path)
        takes_writes = row.headline.startswith(UP)
        assert send(host, b"probe", PATIENCE if takes_writes else 1) == takes_writes
    eventually(hosts[0], check_alerts, hosts, row, tmp_path)
