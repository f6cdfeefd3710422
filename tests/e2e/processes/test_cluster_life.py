"""Follow the manual through a cluster's life, with a ledger of acknowledged writes.

The unit, the variables, the deployment script and the commands are read from the pages in docs/.
A write leaves the ledger only after the page has warned of its loss.
"""

import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import RaftClient
from tests.amounts import amount
from tests.e2e.processes.manual_hosts import ENVIRONMENT, ManualHost, Section
from tests.released.ledgers import KINDS, WITH_CODE, Ledger

# A release's name covers a constructor's arguments only in the machine's own file, so each kind
# with code defines its machine here.
SHOPS = {
    "own": """
import os
from tests.released.ledgers import Rows

class Shop(Rows):
    def __init__(self):
        super().__init__({rule})
""",
    "sqlite-with-apply": """
import os
from raftsqlite import SQLiteFSM

def insert(db, command):
    row = command.decode() + " by " + ({rule})
    db.execute("insert into ledger values (?)", [row])
    return row

def Shop(folder):
    return SQLiteFSM(folder, insert, migrations=["create table ledger (row)"])
""",
}
SHOP_WITHOUT_CODE = """
from tests.released.ledgers import make_machine

def Shop(folder):
    return make_machine({kind!r}, folder, {rule})
"""

# With the kind "dataclass", commit "a" is hand-written, "b" adopts its snapshot, "c" adds the field
# `rule`, and "e" renames a class and a field. The ledger's clients still send the commands of "a".
# "f2" and "f3" each add a migration, which appends its name to every row.
DATACLASS = """
import json, os
from dataclasses import dataclass, field
from raft.state import StateMachine, command, migration

@dataclass
class Row:
    text: str
    rule: str = ""  # new

@dataclass
class Shop(StateMachine):
    rows: list[Row] = field(default_factory=list)

    @command
    def add(self, name: str) -> str:
        rule = {rule}
        self.rows.append(Row(name + " by " + rule))
        self.rows[-1] = Row(name + " by ", rule)  # new logic
        return name + " by " + rule

    def apply(self, log):
        return super().apply(log._replace(data=Shop.add.encode(log.data.decode())))

    def query(self, _):
        return [each.text + getattr(each, "rule", "") for each in self.rows]

    def restore_legacy(self, reader):
        self.rows = [Row(each) for each in json.load(reader)]
"""
MIGRATION = """
    @migration
    def {0}(self):
        for each in self.rows:
            each.rule += " {0}"
            if os.path.exists(os.environ["FOLDER"] + ".crash"):
                os.remove(os.environ["FOLDER"] + ".crash")
                os.kill(os.getpid(), 9)
"""


def dataclass_code(commit, rule):
    code = DATACLASS.format(rule=rule)
    if commit.startswith("b"):
        return re.sub(".*# new.*" if commit == "b" else ".*# new logic", "", code)
    if commit >= "e":
        code += "".join(MIGRATION.format(name) for name in ("f2", "f3") if name <= commit)
        renamed = {"Row": "Line", "Line.text": "title"}
        return code.replace("Row", "Line").replace("text", "title") + f"    {renamed = }\n"
    return code


class Site:
    """A git repository, the hosts that run it, and the writes that they have acknowledged."""

    def __init__(self, folder, kind):
        self.is_dataclass = kind == "dataclass"
        kind = "own" if self.is_dataclass else kind
        self.folder, self.kind, self.ledger = folder, kind, Ledger(kind)
        self.addresses = {f"n{i}": free_address() for i in range(1, 5)}
        self.hosts, self.all_hosts = [], []  # the latter has the lost ones too
        self.commits = {}  # by their rule
        self.rule = "a"  # of the code that must apply the next write
        self.origin = folder / "origin"
        self.origin.mkdir()
        self._git("init", "--initial-branch=main")

    def _git(self, *arguments):
        command = ["git", "-c", "user.name=Ada", "-c", "user.email=ada@example.org", *arguments]
        return subprocess.check_output(command, cwd=self.origin, env=ENVIRONMENT, text=True)

    def push(self, rule, expression=None):
        """Commit code that marks its rows with `rule`, or with the value of `expression`."""
        template = SHOPS.get(self.kind, SHOP_WITHOUT_CODE)
        code = template.format(kind=self.kind, rule=expression or repr(rule))
        if self.is_dataclass and rule != "a":
            code = dataclass_code(rule, expression or repr(rule))
        (self.origin / "shop.py").write_text(code)
        self._git("add", "shop.py")
        self._git("commit", "-m", rule)
        self.commits[rule] = self._git("rev-parse", "HEAD").strip()

    def install(self, *names):
        """Install and start new machines, and return them."""
        new = [
            ManualHost(Path(tempfile.mkdtemp(dir=self.folder)), i, self.addresses) for i in names
        ]
        self.hosts += new
        self.all_hosts += new
        members, has_application = [host.name for host in self.hosts], self.kind != "shared"
        together(lambda i: i.install(self.origin, members, has_application=has_application), new)
        return new

    def lose(self, *hosts):
        cut_power(hosts)
        for host in hosts:
            shutil.rmtree(host.environment["FOLDER"])
            self.hosts.remove(host)

    def write(self, *hosts):
        self.ledger.write(*hosts, rule=self.rule)

    def switch(self, rule, *hosts):
        """Expect that the hosts, which are a majority, take over with the code of `rule`."""
        for host in hosts:
            host.until(lambda client: client.read_barrier(5).result(5), "the switch")
        self.rule = rule

    def check(self):
        """Check that all hosts vote, are healthy, accept writes, and have all acknowledged ones."""
        self.write(*self.hosts)
        self.ledger.check(*self.hosts)
        for host in self.hosts:
            host.until(RaftClient.is_ready, "readiness")
            members = host.until(RaftClient.get_configuration, "the members")
            assert {each.id for each in members.voters()} == {each.name for each in self.hosts}


def together(function, hosts):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(function, hosts))


def cut_power(hosts):
    together(ManualHost.kill, hosts)


def deploy(*hosts):
    for host in hosts:
        steps = Section("install.md", "Deploy new code")
        pull, checkout = steps.code("git pull"), steps.code("/srv/")
        host.shell(f"cd {checkout}\n{pull}\n{steps.code('deploy-node')}")


def disputed_entry(hosts):
    """Return the index of the entry whose results differ, or None if no host reports one."""
    findings = [host.until(lambda client: [client.explain()], "findings") for host in hosts]
    found = re.search(r"Entry (\d+) had one result", str(findings))
    return found and found[1]


# ---- the steps ----


def install(site):
    site.push("a")
    site.install("n1", "n2", "n3")
    site.check()
    site.hosts[0].run(Section("install.md", "Install").code("raft doctor"))


def pull_and_lose_power(site):
    site.push("b")
    with site.ledger.writing(*site.hosts):
        for host in site.hosts:
            host.shell("git -C /srv/shop pull")
        cut_power(site.hosts)
        together(ManualHost.boot, site.hosts)


def deploy_host_by_host(site):
    n1, n2, n3 = site.hosts
    with site.ledger.writing(n1, n2, n3):
        deploy(n1)
        site.write(n1, n2, n3)
        deploy(n2)
        site.switch("b", n1, n2)
        site.write(n1, n2, n3)
        deploy(n3)


def deploy_with_a_host_down(site):
    n1, n2, n3 = site.hosts
    site.push("c")
    with site.ledger.writing(n1, n2):
        n3.kill()
        deploy(n1)
        site.write(n1, n2)
        deploy(n2)
        site.switch("c", n1, n2)
        site.write(n1, n2)
        # The host returns with its old code, which a plain restart of another must not revive.
        n3.boot()
        site.write(n3)
        n1.stop_service()
        site.write(n2, n3)
        n1.boot()
        n1.run(Section("operating.md", "Restarts and new versions").code("until raft ping"))
        deploy(n3)


def revert_the_logic_of_a_dataclass(site):
    first = site.hosts[0]
    steps = Section("dataclasses.md", "Checking a change")
    with site.ledger.writing(*site.hosts[1:]):
        steps.says("It refuses to start if data would be lost")
        first.stop_service()
        (old := site.folder / "old").mkdir()
        (old / "shop.py").write_text(dataclass_code("b", "'b'"))
        serve = [sys.executable, "-m", "raft", "serve"]
        done = subprocess.run(
            serve, cwd=old, env=first.environment, capture_output=True, timeout=60
        )
        assert (done.returncode, b"Row.rule has data" in done.stderr) == (1, True), done.stderr

        Section("dataclasses.md", "Rolling back").says("Revert the logic, but keep the new fields")
        site.push("b again")
        deploy(*site.hosts)
    site.switch("b again", *site.hosts)


def roll_back(site):
    command = Section("install.md", "Deploy new code").code("deploy-node COMMIT")
    with site.ledger.writing(*site.hosts):
        for host in site.hosts:
            host.shell(command.replace("COMMIT", site.commits["b"]))
    site.switch("b", *site.hosts)


def diverge(site):
    """Leave only n3 with the acknowledged state: through a bug, or by editing the databases."""
    n1, n2, n3 = site.hosts
    if site.kind in WITH_CODE:
        site.push("d", "'d' if os.environ['HOST'] == 'n3' else 'mistake'")
        together(deploy, site.hosts)
        site.switch("d", *site.hosts)
    else:
        for host in n1, n2:
            for path in Path(host.environment["FOLDER"]).glob("state/state-*.db"):
                with closing(sqlite3.connect(path)) as db, db:
                    db.execute("delete from ledger")
    site.write(n3)


def repair_a_divergence(site):
    right = site.hosts[2]
    steps = Section("messages.md", "The servers' states differ")
    if site.kind != "shared":  # nothing that a user does makes those differ
        diverge(site)
        entry = right.wait_for(lambda: disputed_entry(site.hosts), "the finding")
        assert "order" in right.run(steps.code("raft log 7").replace("7", entry))

    steps.says("Pause the writes")
    backup = steps.code("raft backup")
    if site.kind == "shared":
        right.run(backup)
    else:
        copies = steps.code("before-switch/outvoted-")
        right.wait_for(lambda: list(Path(right.environment["FOLDER"]).glob(copies)), "the copy")
        right.run(f'cp "$FOLDER"/{copies} right.raft')
    steps.says("Deploy correct code on all hosts")
    site.push("e")
    deploy(*reversed(site.hosts))  # so the switch spreads a wrong state
    if site.kind != "shared":
        right.wait_for(lambda: disputed_entry(site.hosts), "the finding after the deployment")
    right.run(steps.code("raft restore"))
    site.switch("e", *site.hosts)
    right.wait_for(lambda: not disputed_entry(site.hosts), "the end of the finding")


def replace_a_server(site):
    n1, n2, n3 = site.hosts
    steps = Section("operating.md", "Replacing a lost server")
    with site.ledger.writing(n1, n2):
        site.lose(n3)
        steps.says("Prepare and start")
        site.install("n4")
        n1.run(steps.code("raft replace"))
        steps.says("Update `MEMBERS` on the other hosts")
        for host in n1, n2:
            host.set_members(["n1", "n2", "n4"])


def kill_all_hosts_during_a_deployment(site):
    first, *others = site.hosts
    site.push("f")
    with site.ledger.writing(*site.hosts):
        deploy(first)
        cut_power(site.hosts)
        together(ManualHost.boot, site.hosts)
        site.write(*site.hosts)
        together(deploy, others)
    site.switch("f", *site.hosts)


def migrate_with_a_host_down_and_a_kill(site):
    n1, n2, n3 = site.hosts
    site.push("f2")
    n3.kill()
    deploy(n1)
    site.write(n1, n2)
    Path(n1.environment["FOLDER"] + ".crash").touch()  # in the middle of the switch's migration
    with ThreadPoolExecutor() as pool:
        deployment = pool.submit(deploy, n2)
        assert n1.wait() == -signal.SIGKILL
        n1.boot()
        deployment.result()
    site.switch("f2", n1, n2)
    site.ledger.rows = [f"{row} f2" for row in site.ledger.rows]
    with site.ledger.writing(n1, n2):
        n3.boot()
        deploy(n3)


def recover_across_a_migration(site):
    """The survivor still runs the old release, and its log has commands of the new one."""
    survivor, *others = site.hosts
    site.push("f3")
    deploy(*others)
    site.switch("f3", *others)
    site.ledger.rows = [f"{row} f3" for row in site.ledger.rows]
    others[1].kill()  # so the next write needs the survivor's log
    site.write(others[0])
    survivor.kill()
    site.lose(*others)

    steps = Section("backup.md", "Recovering across a deployment")
    advice = survivor.run(steps.code("raft recover --yes"), check=False)
    assert "belongs to release" in advice
    survivor.shell("git -C /srv/shop pull")
    survivor.run(steps.code("git checkout").replace("COMMIT", site.commits["f3"]))
    survivor.boot()
    new = site.install(*(each.name for each in others))
    site.ledger.check(survivor)
    for host in new:
        survivor.run(f"raft add {host.name} {site.addresses[host.name]}")


def lose_two_and_recover(site):
    survivor, *others = site.hosts
    survivor.kill()
    site.write(others[0])
    site.lose(*others)
    survivor.boot()

    steps = Section("backup.md", "When a majority is lost")
    steps.says("Writes that only the lost servers had are lost")
    site.ledger.rows.pop()
    steps.says("Stop the service")
    survivor.stop_service()
    assert "term" in survivor.run(steps.code("raft recover"), check=False)
    survivor.run(steps.code("raft recover --yes"))
    steps.says("start the service")
    survivor.boot()
    steps.says("Start the other servers with empty folders")
    new, add = site.install(*(each.name for each in others)), steps.code("raft add")
    site.ledger.check(survivor)
    with site.ledger.writing(survivor):
        for host in new:
            survivor.run(f"{add} {host.name} {site.addresses[host.name]}")


def add_a_server(site):
    steps = Section("install.md", "Add a server")
    with site.ledger.writing(*site.hosts):
        steps.says("list the existing servers and the new one")
        site.install("n4")
        site.hosts[0].run(steps.code("raft add"))
    steps.says("Add the server to `MEMBERS` on the other hosts")
    for host in site.hosts:
        host.set_members([each.name for each in site.hosts])


def recover_from_the_newer_of_two_survivors(site):
    stale, newer, *lost = site.hosts
    stale.stop_service()
    site.write(newer)
    site.lose(*lost)

    steps = Section("install.md", "Recover the cluster")
    newer.run(steps.code("sudo systemctl stop"))
    dry_run, ends = steps.code("raft recover"), {}
    for host in stale, newer:
        found = re.search(r"entry (\d+) of term (\d+)", host.run(dry_run, check=False))
        ends[host] = int(found[2]), int(found[1])
    steps.says("the highest term, and among those the highest entry")
    assert ends[newer] > ends[stale]
    newer.run(steps.code("raft recover --yes"))
    newer.run(start := steps.code("sudo systemctl start"))
    steps.says("Rename the data directory")
    stale.run(f'mv "$FOLDER" "$FOLDER.old"\n{start}')
    others, add = [stale, *site.install(*(each.name for each in lost))], steps.code("raft add")
    site.ledger.check(newer)
    for host in others:
        newer.run(f"{add} {host.name} {site.addresses[host.name]}")


def lose_all_and_restore_a_backup(site):
    site.hosts[1].run(Section("backup.md", "Backups").code("raft backup"))
    backup, saved = site.hosts[1].directory / "monday.raft", list(site.ledger.rows)
    site.write(*site.hosts)
    site.lose(*site.hosts)

    steps = Section("backup.md", "Restoring a backup")
    steps.says("every write after the backup is lost")
    site.ledger.rows = saved
    steps.says("start a new cluster with empty folders")
    site.push("g")
    host = site.install("n1", "n2", "n3")[0]
    host.until(RaftClient.is_ready, "readiness")
    shutil.copy(backup, host.directory)
    host.run(steps.code("raft restore"))
    site.switch("g", *site.hosts)


@pytest.fixture(params=amount(("own", "dataclass", "sqlite", "shared"), full=(*KINDS, "dataclass")))
def site(request):
    with tempfile.TemporaryDirectory() as folder:  # short enough for a socket's path
        site = Site(Path(folder), request.param)
        yield site
        for host in site.all_hosts:
            if host.process:
                host.kill()
                print(f"---- journal of {host.name}\n{host.log.read_text()}")


@pytest.mark.timeout(600)
@pytest.mark.full(keep=1)
def test_following_the_manual_loses_no_write_without_a_warning(site):
    for step in (
        install,
        pull_and_lose_power,
        deploy_host_by_host,
        deploy_with_a_host_down,
        revert_the_logic_of_a_dataclass if site.is_dataclass else roll_back,
        repair_a_divergence,
        replace_a_server,
        kill_all_hosts_during_a_deployment,
        *([migrate_with_a_host_down_and_a_kill] if site.is_dataclass else []),
        recover_across_a_migration if site.is_dataclass else lose_two_and_recover,
        lose_all_and_restore_a_backup,
    ):
        print(f"---- {time.strftime('%X')} {step.__name__}, after {len(site.ledger.rows)} writes")
        step(site)
        site.check()


@pytest.mark.timeout(600)
@pytest.mark.full
@pytest.mark.parametrize("site", ["dataclass"], indirect=True)
def test_the_deployment_guide_alone_grows_and_recovers_a_cluster_with_all_writes(site):
    install(site)
    site.push("b")
    for step in deploy_host_by_host, add_a_server, recover_from_the_newer_of_two_survivors:
        step(site)
        site.check()
