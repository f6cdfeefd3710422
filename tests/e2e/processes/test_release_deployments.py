"""Deploy changed code with RAFT_RELEASE to `raft serve` processes.

`tests/integration/cluster/test_releases.py` has the cases that need no process. Starting one is
the main cost here, so a test follows a whole deployment.
"""

import io
import itertools
import re
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from examples.ports import free_address
from raft import NotAppliedError, RaftClient
from raft.cli.main import main
from raft.contrib.web import make_page
from raft.shared import LockTakenError, Shared, step
from raftsqlite import reading
from tests.support.hosts import ROOT, WAIT_TIMEOUT, Host

SECRET = b"s" * 32
APP = """
import json
from raft.shared import SharedMachine
from rules import RULE

class Ledger:
    def __init__(self):
        self.rows = []

    def apply(self, log):
        self.rows.append(f"{log.data.decode()} by {RULE}")
        return self.rows[-1]

    def query(self, question):
        return self.rows

    def snapshot(self):
        return json.dumps(self.rows).encode()

    def restore(self, reader):
        self.rows = json.load(reader)

def ledger():
    return SharedMachine(Ledger())

def insert(db, command):
    row = f"{command.decode()} by {RULE}"
    db.execute("insert into ledger (row) values (?)", [row])
    return row

def database(folder):
    from raftsqlite import SQLiteFSM  # slow to import
    added = ["alter table ledger add price default 7"] if RULE == "b" else []
    return SQLiteFSM(folder, insert, migrations=["create table ledger (row)", *added])
"""
RULES = {"a": "RULE = 'a'", "b": "RULE = 'b'", "broken": "import not_installed"}


class Site:
    """Hosts that each import the application through a `current` symlink, and its results."""

    def __init__(self, folder):
        self.folder, self.hosts, self.results = folder, [], []
        self._numbers = itertools.count()
        for code, rules in RULES.items():
            (folder / code).mkdir()
            (folder / code / "app.py").write_text(APP)
            (folder / code / "rules.py").write_text(rules)
        (folder / "secret").touch(0o600)
        (folder / "secret").write_bytes(SECRET)

    def begin(self, count=3, program="app:ledger", **options):
        names = [f"n{number + 1}" for number in range(count)]
        members = ",".join(f"{name}={free_address()}" for name in names)
        for name in names:
            more = {"RAFT_APP": program, "SECRET_FILE": "secret", "RAFT_CLIENTS": free_address()}
            more |= self.install(name, "a", **options)
            self.hosts.append(Host(self.folder, name, members, program, **more))
        return self.hosts

    def install(self, name, code, release=None):
        """Point a host's symlink at `code`, and return the variables for its next start."""
        current = self.folder / f"{name}-current"
        current.unlink(missing_ok=True)
        current.symlink_to(code)
        release = code if release is None else release
        return {"PYTHONPATH": f"{current}:{ROOT}", "RAFT_RELEASE": release}

    def restart(self, host, code, **options):
        variables = self.install(host.name, code, **options)
        host.stop()
        host.start(**variables)

    def roll_out(self, code, *hosts, **options):
        for host in hosts:
            self.restart(host, code, **options)
            host.until(RaftClient.is_ready, "readiness")

    def await_states(self, *states):
        for host, state in zip(self.hosts, states, strict=True):
            host.until(lambda c, s=state: c.stats().get("release_state") == s, f"state {state}")

    def write(self, host):
        """Return the rule that applied a new write."""
        with RaftClient(host.address) as client:
            return self._call(client)

    def _call(self, client, *, has_id=False):
        name = str(next(self._numbers))
        result = client.call(name.encode(), WAIT_TIMEOUT, operation_id=name if has_id else None)
        self.results.append(result)
        return result.split()[-1]

    @contextmanager
    def writing_over_tcp(self):
        """Keep writing through whichever node is ready. Any error fails the test."""
        addresses = [f"tcp://{host.environment['RAFT_CLIENTS']}" for host in self.hosts]
        ended = threading.Event()

        def keep_writing():
            while not ended.wait(0.1):
                self._call(client, has_id=True)

        with RaftClient(addresses, secret=SECRET) as client, ThreadPoolExecutor() as pool:
            writer = pool.submit(keep_writing)
            try:
                yield
            finally:
                ended.set()
                writer.result()

    def assert_unchanged(self, *hosts):
        for host in hosts or self.hosts:
            assert host.until(lambda client: client.query(b""), "a query") == self.results
            assert not re.search("had one result|has another result", host.log.read_text())


def printed(host, pattern, *command):
    """Run a `raft` command in this process until its output matches, and return the match."""

    def search():
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            main([*command, "--socket", host.address])
        return re.search(pattern, output.getvalue())

    return host.wait_for(search, repr(pattern))


@pytest.fixture
def site():
    with tempfile.TemporaryDirectory() as folder:  # short enough for a socket's path
        site = Site(Path(folder))
        yield site
        for host in site.hosts:
            host.kill()
            print(host.log.read_text())


def test_tcp_clients_notice_no_failing_import_no_deployment_and_no_rollback(site):
    n1, n2, n3 = site.begin()
    site.await_states("active", "active", "active")

    def await_write(rule):
        count = len(site.results)
        n3.wait_for(lambda: any(i.endswith(rule) for i in site.results[count:]), f"rule {rule}")

    with site.writing_over_tcp():
        site.restart(n1, "broken")
        assert n1.wait() == 1
        assert "No module named 'not_installed'" in n1.output()
        await_write("a")
        for code in "ba":
            site.roll_out(code, n1, n2, n3)
            await_write(code)

    site.await_states("active", "active", "active")
    assert [rule for rule, _ in itertools.groupby(row[-1] for row in site.results)] == list("aba")
    site.assert_unchanged()


def check_tools_of_standby_node(site, n1):
    printed(n1, r"n1 .*  b \(standby\) .*\nn2 .*  a  .*\nn3 .*  a  ", "status")
    printed(n1, "runs release a, while n1 stands by with release b", "doctor")
    with RaftClient(n1.address) as client:
        browser = make_page(client, is_operator=lambda _: True).test_client()

        def shown():
            return re.findall("<dt>Release</dt><dd>(.*?)</dd>", browser.get("/").text)

        n1.wait_for(lambda: shown() == ["b (standby)", "a", "a"], "the page")

    path = site.folder / "saved.raft"
    advised = printed(n1, r"stands by.* on the host of n(\d)", "backup", str(path))
    assert not path.exists()
    printed(site.hosts[int(advised[1]) - 1], "saved.raft", "backup", str(path))
    assert path.exists()


def test_tools_locks_and_durable_functions_work_on_a_standby_node_and_through_the_switch(site):
    n1, n2, n3 = site.begin()
    site.await_states("active", "active", "active")
    site.roll_out("b", n1)
    site.await_states("standby", "active", "active")
    check_tools_of_standby_node(site, n1)
    shared, rival = (Shared(host.address, timeout=WAIT_TIMEOUT) for host in (n1, n3))
    paid, has_switched = [], threading.Event()

    def pay(order):
        paid.append(order)

    def ship(order):
        return order == "early" or has_switched.wait(WAIT_TIMEOUT)

    @shared.durable
    def sell(order):
        step(pay, order)
        return step(ship, order)

    with closing(shared), closing(rival), shared.work(1), shared.lock("till", ttl=WAIT_TIMEOUT):
        assert sell.start("early").result(WAIT_TIMEOUT)
        run = sell.start("late")
        n1.wait_for(lambda: "late" in paid, "a step")

        site.roll_out("b", n2)
        site.await_states("active", "active", "standby")
        has_switched.set()

        assert run.result(WAIT_TIMEOUT)
        with pytest.raises(LockTakenError), rival.lock("till", wait=0):
            pass
    assert paid == ["early", "late"]


def test_a_sqlite_machine_keeps_its_rows_and_migrates_after_the_switch(site):
    n1, n2, n3 = site.begin(program="app:database")
    site.await_states("active", "active", "active")
    assert site.write(n1) == "a"

    site.roll_out("b", n1)
    assert site.write(n1) == "a"
    with RaftClient(n1.address) as client, pytest.raises(NotAppliedError, match="stands by"):
        client.read_barrier(WAIT_TIMEOUT).result(WAIT_TIMEOUT)
    site.roll_out("b", n2)
    site.await_states("active", "active", "guest")
    assert site.write(n3) == "b"
    site.roll_out("b", n3)

    def is_migrated(host):
        with reading(site.folder / host.name) as db:
            return db.execute("select * from ledger").fetchall() == [(i, 7) for i in site.results]

    n1.wait_for(lambda: all(map(is_migrated, site.hosts)), "the migration")
    n1.until(lambda client: client.compare_replicas(5)[1:] == ((), ()), "equal states")


def test_both_ways_out_restore_service_after_all_hosts_are_killed(site):
    n1, n2, n3 = site.begin()
    site.await_states("active", "active", "active")
    site.write(n1)

    def crash_after_installing(release):
        for host in site.hosts:
            host.kill()
        for host in site.hosts:
            site.restart(host, "b", release=release)
        site.await_states("standby", "standby", "standby")

    crash_after_installing("b")
    site.restart(n3, printed(n2, r"Run (\S+) once more on one host", "doctor")[1])
    site.await_states("active", "active", "standby")
    assert site.write(n3) == "b"
    site.assert_unchanged()

    # The other way replays the log with the present code, so it is for harmless edits.
    (site.folder / "b/rules.py").write_text("RULE = 'B'.lower()")
    crash_after_installing("c")
    site.restart(n3, "b", release=printed(n2, r"once with RAFT_RELEASE=(\w+)", "doctor")[1])
    site.await_states("active", "active", "standby")
    site.write(n3)
    site.assert_unchanged()


def test_a_recovery_refuses_another_release_and_names_the_right_one(site):
    n1, n2 = site.begin(2)
    site.await_states("active", "active")
    site.write(n1)
    n2.kill()
    n1.kill()

    n1.environment |= site.install("n1", "b")
    refusal = n1.command("recover", "--yes")
    assert "belongs to release a, and this is release b. Recover with that code" in refusal
    assert "RAFT_RELEASE=a" in refusal
    n1.environment |= site.install("n1", "a")
    assert "n1 is a cluster of its own" in n1.command("recover", "--yes")

    site.roll_out("b", n1)
    assert site.write(n1) == "b"
    site.assert_unchanged(n1)


def test_the_name_auto_is_refused_with_advice(site):
    (host,) = site.begin(1, release="auto")

    assert host.wait() == 1
    assert re.search("RAFT_RELEASE: .*'auto'.*Leave it empty", host.output())


def test_a_running_cluster_adopts_an_own_name_and_restores_its_earlier_backup(site, tmp_path):
    n1, n2, n3 = site.begin(release="")
    site.await_states("active", "active", "active")
    site.write(n1)
    n1.until(lambda client: client.save_backup(tmp_path / "derived.raft"), "a backup")

    site.roll_out("a", n1, n2)
    site.await_states("active", "active", "standby")
    site.write(n3)
    site.roll_out("a", n3)
    site.await_states("active", "active", "active")
    site.assert_unchanged()

    n1.until(lambda client: client.restore_backup(tmp_path / "derived.raft"), "the restore")
    assert n2.until(lambda client: client.query(b""), "a query") == site.results[:1]
