"""Follow the manual's shared recipes with each kind of state machine whose page links to them."""

import shutil
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from raft import ExactlyOnce, OperationIDError, RaftError
from raft.state import StateMachine, command, query
from raft.testing.cluster import wait_for
from raftsqlite import SQLiteFSM, reading
from tests.integration.cli.hosts import WAIT_TIMEOUT, Ledger

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]


def make_row(text, host, has_bugs):
    """Return the row for a command. Each kind of machine uses this as its logic."""
    if text == "invalid":
        raise ValueError("not a row")
    if has_bugs and text == "halt":
        raise PermissionError(13, "the command writes to a forbidden path")
    if has_bugs and text == "differ":
        return f"differ on {host}"
    if has_bugs and text == "unstorable":
        return {text}
    return text


class HandWritten(Ledger):
    def __init__(self, folder, has_bugs=False):
        super().__init__()
        self.host, self.has_bugs = Path(folder).name, has_bugs

    def apply(self, log):
        self.rows.append(make_row(log.data.decode(), self.host, self.has_bugs))
        return self.rows[-1]


def dataclass_machine(folder, has_bugs=False):
    @dataclass
    class Rows(StateMachine):
        rows: list[str] = field(default_factory=list)

        @command
        def add(self, text: str) -> str:
            self.rows.append(make_row(text, Path(folder).name, has_bugs))
            return text if text == "unstorable" else self.rows[-1]

        @query
        def all(self) -> list[str]:
            return self.rows

    return Rows()


def sqlite_machine(folder, has_bugs=False):
    def apply(db, data):
        row = make_row(data.decode(), Path(folder).name, has_bugs)
        db.execute("insert into rows values (?)", [row])
        return row

    return SQLiteFSM(folder, apply, migrations=["create table rows (text)"])


class Site:
    """Three hosts with one kind of state machine, whose code has bugs until `deploy_fix`."""

    def __init__(self, hosts, make_machine):
        self.hosts, self._make_machine, self._has_bugs = hosts, make_machine, True
        hosts.variables["RAFT_APP"] = f"{__name__}:{make_machine.__name__}"
        self._proxy_class = type(dataclass_machine("client"))

    def start(self, *names, **settings):
        for name in names:
            machine = self._make_machine(self.hosts.root / name, self._has_bugs)
            self.hosts.make_fsm = lambda machine=machine: ExactlyOnce(machine, lifetime=2 * 86400)
            self.hosts.start(name, **settings)

    def restart_each(self, **settings):
        for name in self.hosts.members:
            self.hosts.stop(name)
            self.start(name, **settings)
            self.hosts.succeed(name, "raft ping")

    def deploy_fix(self, *, release="fixed", **settings):
        self._has_bugs = False
        self.hosts.check_out(release)
        self.restart_each(**settings)

    def add(self, text, operation_id=None, timeout=WAIT_TIMEOUT):
        node = self.hosts.nodes["n1"]
        if self._make_machine is dataclass_machine:
            proxy = self._proxy_class.connect(node, timeout=timeout, operation_id=operation_id)
            return proxy.add(text)
        return node.call(text.encode(), timeout, operation_id=operation_id)

    def rows(self, name):
        node = self.hosts.nodes[name]
        if self._make_machine is dataclass_machine:
            return self._proxy_class.connect(node, timeout=WAIT_TIMEOUT).all()
        if self._make_machine is HandWritten:
            return node.query(b"", WAIT_TIMEOUT)
        node.read_barrier(WAIT_TIMEOUT).result()
        with reading(self.hosts.root / name) as db:
            return [text for (text,) in db.execute("select text from rows order by rowid")]

    def assert_rows(self, *expected):
        for name in self.hosts.nodes:
            assert self.rows(name) == list(expected), name


@pytest.fixture(params=[HandWritten, dataclass_machine, sqlite_machine])
def site(request, hosts):
    site = Site(hosts, request.param)
    hosts.choose_members(3)
    site.start(*hosts.members)
    site.add("first")
    hosts.settle()
    return site


def test_an_exception_is_raised_in_the_caller_and_the_node_continues(site):
    with pytest.raises(ValueError, match="not a row"):
        site.add("invalid")
    site.add("second")

    site.assert_rows("first", "second")


def test_an_operation_id_counts_once_across_snapshots_and_restarts(site):
    assert site.add("order", operation_id="order-17") == "order"
    site.hosts.settle()
    for name in site.hosts.members:
        site.hosts.succeed(name, "raft snapshot")
    site.restart_each()

    assert site.add("order", operation_id="order-17") == "order"
    with pytest.raises(OperationIDError):
        site.add("another order", operation_id="order-17")
    site.assert_rows("first", "order")


@pytest.mark.full(keep=2)
def test_nodes_that_a_command_has_halted_get_past_it(site):
    hosts = site.hosts
    with pytest.raises(RaftError):
        site.add("halt", timeout=2)
    wait_for(lambda: any(node.failure for node in hosts.nodes.values()), WAIT_TIMEOUT, "a halt")
    hosts.stop(*hosts.nodes)

    site.start(*hosts.members, fsm_halt_on=())
    for name in hosts.members:
        hosts.succeed(name, "raft ping")
        hosts.succeed(name, "raft snapshot")
    site.deploy_fix(fsm_halt_on=())
    site.restart_each()

    site.add("second")
    site.assert_rows("first", "second")


@pytest.mark.full(keep=2)
def test_states_that_differ_are_repaired_with_a_backup_of_the_right_one(site):
    hosts = site.hosts
    site.add("differ")
    hosts.read("n1", "had one result on")

    hosts.succeed("n2", "raft backup right.raft")
    site.deploy_fix()
    hosts.succeed("n1", "raft restore right.raft")

    site.assert_rows("first", "differ on n2")
    hosts.until("n1", "raft doctor", lambda _, output: "had one result on" not in output)


def test_a_recovery_is_undone_with_its_copy(site):
    hosts, folder = site.hosts, site.hosts.root / "n1"
    hosts.stop(*hosts.nodes)
    hosts.succeed("n1", "raft recover --yes")
    site.start("n1")
    site.add("only in the recovered cluster")
    hosts.stop("n1")

    shutil.move(folder, hosts.root / "undone-1")
    shutil.move(hosts.root / "undone-1/before-recovery-1", folder)
    site.start(*hosts.members)

    site.add("second")
    site.assert_rows("first", "second")


@pytest.mark.parametrize("site", [dataclass_machine], indirect=True)
def test_a_value_that_cannot_be_stored_is_fixed_under_the_same_release_name(site):
    hosts = site.hosts
    site.add("unstorable")
    hosts.settle()
    assert hosts.run("n1", "raft snapshot")[0] != 0

    site.deploy_fix(release=hosts.release)

    site.assert_rows("first", "unstorable")
    for name in hosts.members:
        hosts.succeed(name, "raft snapshot")
